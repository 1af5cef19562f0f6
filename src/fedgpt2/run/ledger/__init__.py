"""The ledger (a database of a run's finished rounds), the receipts that tell miners their results, and config.json."""
