"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent   to which run it has agreed, what it refuses, and the key that belongs to its data
terms     how that run's terms are shown, and compared with its rows
corpus    its data, as that run reads it
core      its answers, each with a line in its log
protected how these are made in a protected run
account   what its rows have spent, and its record of each protected run
notices   what its owner is told at the start and at the end
"""
