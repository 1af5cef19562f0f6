"""Subnets of a Bittensor chain, on which miners and validators find each other, and miners are paid."""
