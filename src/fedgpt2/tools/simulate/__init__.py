"""Simulate a run: honest and hostile miners in the same process as the validator."""
