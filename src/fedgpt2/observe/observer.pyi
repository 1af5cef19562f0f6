# A former path, for type checkers; compat/moved.py serves it at run time.
from fedgpt2.reporting.observe.observer import *
