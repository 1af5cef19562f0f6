"""`fedgpt2 train` on one real GPU, beside the tools that people use there. `__main__.py` describes the method."""
