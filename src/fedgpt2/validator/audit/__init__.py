"""Check whether miners computed on the text that they were assigned.

After each step, the validator calls the *meter* of its ranking rule. The default meter audits:

    measuring, meters     the interface of a meter, and the meters by name
    default_meter         the default meter: it draws miners, and gives each to a kind of audit
    interface             what an audit is given, and the interface of a kind of audit
    budget                how often a host checks strangers; `friend_checks` is for invited friends
    round_seed            the secret behind all random draws of a round
    sequences             the assigned and the held-out data
    loss_effects          whether a contribution lowers the loss on some text

For miners that send a work log:

    log_request           the parts into which an order's log is divided
    work_logs             recompute two parts; `sketch_similarity` compares the results
    drift                 tell skipped text from the drift of a streaming miner's weights
    short_answers         data that can be checked only at the miner's own weights
    exact                 recompute a local step at the miner's own weights
    open_checks           the exact checks that wait for these weights; `stored_checks` keeps them across a restart

For other miners, fair only for small orders:

    traces                look for the assigned text in the contribution itself
    trace_matching        match spans of the text against it
    trace_statistics      size that audit, and turn the matches into a share of the work
"""
