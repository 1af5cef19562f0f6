"""`fedgpt2 chaos`: a federation of real processes, and faults on a schedule."""
