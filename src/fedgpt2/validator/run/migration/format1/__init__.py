"""Convert the files of ledger format 1, which 0a6a106 wrote."""
