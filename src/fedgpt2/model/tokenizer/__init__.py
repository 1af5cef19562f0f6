"""Tokenisers, without torch: the interface (`base`), GPT-2's (`gpt2`), and any other (`custom`)."""
