"""The measurements of `api/evaluate.py`."""
