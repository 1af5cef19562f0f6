"""The optimizer, for the validator and for miners that take local steps."""
