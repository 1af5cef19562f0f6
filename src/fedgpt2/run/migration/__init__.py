"""Open the runs that earlier releases stored. No other package knows what these releases did.

    releases        tells whether a run is of an earlier release
    in_place        migrates such a run in place, once, before it goes on
    converted_copy  gives a reader a converted copy instead
    files           the names and links that these two share

The other modules each convert one part of a run:

    settings        config.json
    ledger          the rounds
    checkpoints     the optimizer's state and state.json
    recipe          the template and the extras, which had files of their own
    invitations     the links
    rows            the records, which runs did not keep: from `kept_lines`, former `readers` or `cached_pages`
    manifest        the data's manifest, where no reading gives the run's pages

Open a run that may be of an earlier release only through `converted_copy.readable`, `releases.run_info` or
`validator.upgrade`, and its data through `rows.data_as_read`.

Two parts need the validator's code, and lie there. `validator.upgrade` checks that a run can go on before it calls
`in_place`, and `validator.migrated_accounts` converts the miners' totals, credit and debts.

A new automatic setting, and a renamed field of a record, a checkpoint or an `Account`, need a step here. A changed
reader needs none, and gets no former one: a run keeps its records (`data.records`).
"""
