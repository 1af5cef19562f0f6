"""`fedgpt2 doctor`: check before a run that this machine, its settings and its connections are ready for it."""
