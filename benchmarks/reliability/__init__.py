"""What the failure of a miner or a validator costs."""
