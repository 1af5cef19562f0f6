"""The validator: it holds the model and the only optimizer, and runs the rounds.

From the settings to the end:

    role_choice    leads, follows, or does both in turn; `program` shows a leader's way
    startup        opens the run, and builds its `context`; `leader_start` adds a leader's ports and miners
    training_loop  runs the rounds of a `mode`: `direct_rounds`, `checked_rounds`, or those of `sites`
    ending         has the duties of the end; `leader_end` exports and pays, and `news` sends the `final_model`

`round` shows a round with miners on one page. `round_orders` and `leader_role` are the leader's part of it:

    miner_selection, round_planner  who takes part, and on how many sequences
    trust                           how far each miner is trusted
    round_audit, exact_checks       the audits after the step; `state_uploads` fetches what exact checks need
    validation_loss, round_commit   the evaluation, and the entry in the ledger

Each subpackage imports only from those above it:

    aggregation  the robust combination of the contributions
    ranking      pay and trust, from the findings of the audits
    audit        checks of the miners' work
    plan         which miners take part, by which algorithm, and on how many sequences
    step         admission of the contributions, the loss gate, the optimizer's step, and the best weights
    notices      the lines for the operator
    miners       the exchange of orders and contributions
    subnet       pay on a Bittensor subnet
    sites        the start and the mode of a run with sites
    followers    validators that check a leader, and take over from it
"""
