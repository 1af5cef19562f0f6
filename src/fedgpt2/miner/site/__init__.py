"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent     to which run it has agreed, what it refuses, its key, and what its owner is told
corpus      its data, as that run reads it
core        its answers, each with a line in its log
protected   how these are made in a protected run
review      what its owner is shown of a run's terms, and of its rows under them
preview     the same before it joins
account     what its units may still spend, and its record of each protected run
budget      what a unit has spent, however earlier runs have read its rows
migration   the account of an earlier release
"""
