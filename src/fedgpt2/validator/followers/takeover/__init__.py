"""Decide which of the validators of a run leads, and let this process lead or follow accordingly."""
