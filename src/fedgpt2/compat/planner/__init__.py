"""The plans of runs with `planned` codecs or `--round.ahead`. Frozen: no new run chooses these by itself."""
