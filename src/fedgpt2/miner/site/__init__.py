"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent           to which run it has agreed, what it refuses, and its key
notices           what its owner is told at the start and at the end
corpus            its data, as that run reads it
answers           all that it sends, each with a line in its log
terms_review      what its owner is shown of a run's terms, and of its records under them
terms_preview     the same before it joins

With protection, around the core in `training.privacy`:

sealing           seals its data at the start, and keeps it for the run
data_sets         finds the name of that data, and with `marks` the earlier sets that it overlaps
earlier_accounts  what releases up to 0.9 have spent, and their unfinished runs
shared_noise      whether its owner trusts the members with which a run would share the noise
protected         what it does with its units for their owner
silence           keeps it from responding while it computes

Nothing from a site's files may reach another machine, not even the host's: no name, column, plain hash or system
message. In a protected run, nothing that the host sees may depend on a unit, except for what `Mechanism` returns, and
for missed deadlines.
"""
