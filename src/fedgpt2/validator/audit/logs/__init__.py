"""Check a miner's work log by recomputing two of its parts.

`parts` divides an order, `checks` draws the parts and recomputes them, and `compare` compares the sketches.
`short_answers` finds data on which that works only at the miner's own weights.
"""
