"""Check whether miners computed on the text that they were assigned.

`base` has the values, the secret of all draws and the interface of a kind of audit. `logs` is the kind for miners that
send a work log; `traces` needs nothing but the answer, and is fair only for small orders. `exact` checks a streaming
miner at its own weights.

A running validator (`validator.judging`) asks the *meter* of its ranking rule (`measuring`, `meters`), which audits
by default. `budget` decides when it checks strangers and invited friends, and `sequences` reads the data.
"""
