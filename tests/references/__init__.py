"""Whole runs against training loops that import nothing of fedgpt2: transformers, peft and torch.optim do the work.

The product starts from a folder that transformers has written, and transformers reads its export. The tolerances are
shares of how far the weights have moved, and are wide enough for the rounding of any CPU.
"""
