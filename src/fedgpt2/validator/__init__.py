"""The validator: it holds the model and the only optimizer, and runs the rounds.

`round` shows a round on one page. The modules beside it hold the parts of a running validator (`context`), and give
their values to the steps. These are in the subpackages, each of which imports only from those above it:

    aggregation  the robust combination of the contributions
    ranking      pay and trust, from the findings of the audits
    audit        checks of the miners' work
    plan         which miners take part, by which algorithm, and on how many sequences
    step         admission of the contributions, the loss gate, the optimizer's step, and the validation loss
    run          the run's directory, settings and notices
    miners       the exchange of orders and contributions
    direct       the rounds of `fedgpt2 train` while it works alone
    followers    validators that check a leader, and take over from it
"""
