"""A test world: the real `train`, validator, miners and followers in one process, under a virtual clock.

    clock       the event loop, and worker threads of which only one runs at a time
    hardware    devices, whose work takes virtual time, and links, whose bytes do
    machines    the programs on their machines, and the faults that they can suffer
    subnet      a chain on which they find and pay each other
    library     texts, a base model, and the command lines that people type
    groups      groups drawn from a seed
    sites       runs with sites, and faults drawn from a seed
    invariants  what must hold for every run

HTTP, TLS, signatures, planner, audits, ledger and checkpoints are the product's, and all sockets are on loopback. The
world replaces the clock, the worker threads and the source of secrets, so a seed repeats a run exactly. It has no
races between threads and no torn writes; `benchmarks.chaos` covers those.
"""
