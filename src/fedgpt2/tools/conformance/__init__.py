"""`fedgpt2 conformance`: act as the validator of a miner, and show where the miner departs from the protocol."""
