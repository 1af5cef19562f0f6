"""Every way to reach a peer (`link`) or a Bittensor chain (`chain`)."""
