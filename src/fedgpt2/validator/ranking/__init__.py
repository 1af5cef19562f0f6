"""Rank the miners and compute their pay, from the records in the ledger. No torch.

rule, registry    the interface of a ranking rule, and the rules by name
verified, off     the rule that pays for audited tokens, and the one that pays nobody
table             the accounts of all miners, to which each round is added by the rule that it names
rank              one line of the table, and shares of the payout
replay            recompute the ranking from the records, and list the differences
stored_ranking    read the ranking of a stored run
"""
