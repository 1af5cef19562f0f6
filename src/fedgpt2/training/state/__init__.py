"""The model's weights, which change every round: those of the validator, and a miner's copy."""
