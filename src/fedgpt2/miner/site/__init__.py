"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent   to which run it has agreed, what it refuses, and the key that belongs to its data
corpus    its data, in the sequences of that run
core      its answers: gradients, counts and losses, each with a line in its log
notices   what its owner is told at the start and at the end
"""
