"""The parts of `api/forecast.py`."""
