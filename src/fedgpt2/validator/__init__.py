"""The validator: it holds the model and the only optimizer, and runs the rounds.

`round` shows a round on one page. Its steps are in the subpackages:

    miners       who takes part, and the exchange of orders and contributions with them
    plan         which of them work, by which algorithm, and on how many sequences
    step         admission of the contributions, the loss gate, the optimizer's step, and the validation loss
    aggregation  the robust combination of the contributions
    audit        checks of the miners' work
    ranking      pay and trust, from the findings of the audits
    run          the run's directory, settings and notices
    direct       the rounds of `fedgpt2 train` while it works alone
    followers    validators that check a leader, and take over from it
"""
