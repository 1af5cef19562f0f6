"""Direct rounds: while `fedgpt2 train` works alone, the validator runs a plain training loop on its own weights.

Nobody else computes in such a round, so nothing is sent, gated or audited. `round` takes the steps and records them,
and `switch` changes to checked rounds while other machines take part.
"""
