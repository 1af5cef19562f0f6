"""Rank the miners and compute their pay, from the records in the ledger. No torch.

`rule` is the interface of a ranking rule, `registry` lists the rules, and `table` applies the one that a round names.
"""
