"""Stress tests that need too much time, memory or disk for `make test-long`.

Run one from the repository's root, as in `python -m tests_integration.stress.crash`:

    churn               60 miners come and go
    crash               a validator that is killed 200 times loses nothing
    followers           followers agree with an honest leader, and expose one that cheats
    large_text          a data set of 1 GB starts soon, in constant memory
    real_size           work logs hold for GPT-2 with 65,536 tokens an order
    validator_memory    the validator's memory does not grow with the number of miners

Others stand beside the tests whose code they share:

    python -m tests.federation.soak                 long runs need no more memory, files or time
    python -m pytest tests/federation/outages.py    an outage costs no round
    python tests/network/link/flood.py --seconds 120        a flooded miner still answers its validator
    python -m tests_integration.fuzz                       no parser crashes, hangs or takes much memory
"""
