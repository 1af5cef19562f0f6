"""A miner as a site: it trains on data of its own (`--data.own`), for one run.

consent          to which run it has agreed, what it refuses, and its key
notices          what its owner is told at the start and at the end
corpus           its data, as that run reads it
answers          all that it sends, each with a line in its log
protected        how these answers are made in a protected run
terms_review     what its owner is shown of a run's terms, and of its rows under them
terms_preview    the same before it joins
privacy_account  what its units may still spend, and its record of each protected run
budget           what a unit has spent, however earlier runs have read its rows
migration        the account of an earlier release

Nothing from a site's files may reach another machine, not even the host's: no name, column, plain hash or system
message. In a protected run, nothing that the host sees may depend on a row, except for the count and the steps with
their noise: no error, refusal, length or progress, and no time but that of the row's bytes. No row may affect another,
not even by the shape of a forward pass.
"""
