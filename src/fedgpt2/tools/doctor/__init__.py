"""`fedgpt2 doctor`: check before a run that this machine, its settings and its connections are ready for it.

`train`, `validator` and `miner` have the checks for these programs, and `miner` also those for `join`. They share the
checks of the `machine` and of a `gradient`, and print a `report`.
"""
