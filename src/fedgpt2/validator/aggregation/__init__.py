"""Aggregation: combine the miners' gradients that passed the validator's checks into one gradient."""
