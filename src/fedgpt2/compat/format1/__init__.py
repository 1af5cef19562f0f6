"""Convert a run directory of ledger format 1, which 0a6a106 wrote. `compat.runs` decides when, and in which order."""
