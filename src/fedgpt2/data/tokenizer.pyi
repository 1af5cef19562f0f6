# A former path, for type checkers; compat/moved.py serves it at run time.
from fedgpt2.model.tokenizer.gpt2 import *

END_OF_TEXT = END_TOKEN
MOST_TOKENS = MOST_WITH_ADDED
Tokenizer = GPT2Tokenizer
