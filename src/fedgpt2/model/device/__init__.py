"""The device that computes."""
