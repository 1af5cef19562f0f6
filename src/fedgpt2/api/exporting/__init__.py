"""The parts of `api/export.py`."""
