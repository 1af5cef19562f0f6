"""The validator: it holds the model and the only optimizer, and runs the rounds.

`program` leads from the settings to the end. `upgrade` migrates the run of an earlier release.
`startup` opens a run and builds its `context`, `training_loop` runs the
rounds of a `mode`, and `ending` has the duties of the end. `round` shows a round with miners on one page. Its steps are
in the subpackages, each of which imports only from those above it:

    aggregation  the robust combination of the contributions
    ranking      pay and trust, from the findings of the audits
    audit        checks of the miners' work
    plan         which miners take part, by which algorithm, and on how many sequences
    step         admission of the contributions, the loss gate, the optimizer's step, and the validation loss
    run          the run's directory, settings and notices
    miners       the exchange of orders and contributions
    sites        the start and the mode of a run with sites
    followers    validators that check a leader, and take over from it
"""
