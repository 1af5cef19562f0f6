"""Open the runs that earlier releases stored.

`steps` has the entry points and the order of a migration. The other modules each convert one part of a run:

    settings     config.json, the invitations, and the rounds of ledger format 1
    checkpoints  the optimizer's state and state.json
    accounts     the miners' totals, credit and debts
    rows         the rows of files that are now read otherwise; `readers` reads them as before

`validator.upgrade` first checks that a run can go on, and then calls these. Where no former reader gives a run's pages,
`run.former_reading` converts the data's manifest.
"""
