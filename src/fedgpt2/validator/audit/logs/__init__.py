"""Check a miner's work log by recomputing two of its parts.

`parts` divides an order, `checks` draws the parts and recomputes them, and `compare` compares the sketches.
`drift` extends the check for miners that stream without states. `short_answers` finds data on which a check works only
at the miner's own weights.
"""
