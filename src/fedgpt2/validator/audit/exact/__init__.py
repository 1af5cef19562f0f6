"""Check a streaming miner at its own weights, which it has named in its log (`protocol.step_log`).

`draws` picks a step, `upload` fetches its state beside the later rounds, and `recompute` compares the step's gradients
with the log. `open_checks` keeps what a check needs from its draw to its end. `validator.exact_checks` calls them in a
round, and `ranking.verified.credit` explains why such rare checks are enough.
"""
