# A former path, for type checkers; compat/moved.py serves it at run time.
from fedgpt2.validator.audit.sequences import *
