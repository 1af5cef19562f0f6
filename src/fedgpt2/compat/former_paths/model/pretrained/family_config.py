"""A former path; see `MOVED`."""

from fedgpt2.compat.moved import forward

forward(__name__)
