"""Open the runs that earlier releases stored.

`steps` has the entry points and the order of a migration. The other modules each convert one part of a run:

    settings     config.json, the invitations, and the rounds of ledger format 1
    checkpoints  the optimizer's state and state.json
    accounts     the miners' totals, credit and debts

`run.former_reading` converts the data's manifest, when the run next opens its data.
"""
