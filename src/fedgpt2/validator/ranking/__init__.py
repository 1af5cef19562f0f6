"""Rank the miners and compute their pay, from the records in the ledger. No torch.

`rule` is the interface of a ranking rule, and `table` lists the rules and applies the one that a round names.
"""
