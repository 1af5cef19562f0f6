"""Tokenisers, without torch.

interface        what all tokenisers offer
gpt2             GPT-2's own
custom, worker   any tokenizer.json, and the process that runs it
ref              how messages name such a file
post_processor   the BOS token that it adds
safe_kinds       the kinds whose time and success do not depend on the text
bpe_training     train a new one
"""
