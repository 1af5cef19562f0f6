"""What a run records and shows: the ledger, the console (`observe`) and the live page (`dashboard`)."""
