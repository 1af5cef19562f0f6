"""Open the runs that earlier releases stored. No other package knows of these releases.

`steps` has the entry points and the order of a migration. The other modules each convert one part of a run:

    settings     config.json
    checkpoints  the optimizer's state and state.json
    first_rounds the records and the ranking table of ledger format 1
    accounts     the miners' totals, credit and debts
    links        the invitations
    recipe       the initial model, the template and the reading of the data
    reading      the data's manifest, when the run next opens its data
"""
