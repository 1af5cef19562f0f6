"""Time one part of the package on this machine, beside its baselines.

    python -m benchmarks.bench transport|codec|compute|round|aggregation|data [FLAGS]

Each part has the file of its name, and its processes and baselines lie beside it. `report` times the candidates in
turns and prints the results, and `worker` gives each candidate a process of its own.
"""
