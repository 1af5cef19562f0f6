"""The rivals: DDP and torchft. They import nothing of the product."""
