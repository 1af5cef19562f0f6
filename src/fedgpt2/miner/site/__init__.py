"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent     to which run it has agreed, what it refuses, its key, and what its owner is told
corpus      its data, as that run reads it
core        its answers, each with a line in its log
protected   how these are made in a protected run, and how that run's terms are compared with its rows
account     what its rows have spent, and its record of each protected run
"""
