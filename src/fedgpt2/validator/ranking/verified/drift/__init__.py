"""Estimate the work of miners that stream without states, from checks at the validator's own weights."""
