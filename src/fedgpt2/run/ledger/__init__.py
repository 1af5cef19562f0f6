"""The ledger: the SQLite database of a run's finished rounds. Miners may get it, so it holds no text of the data.

ledger        commits and reads the rounds
tables        the layout of the file
hash_chain    the chain of the entries, and its check
statements    what a leader has signed of its rounds
slots         which miner has which slot
receipts      the results that miners are told; `receipt_file` checks a miner's stored ones
site_groups   the sites of a run
stored_end    why a run has ended
stop_losses   the validation losses that were measured at a stop
"""
