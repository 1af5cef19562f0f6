"""What a run shows: lines and the console (`observe`), and the live page (`dashboard`)."""
