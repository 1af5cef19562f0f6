"""GPT-2 models in the folders that transformers reads and writes."""
