"""A process that runs the aggregation rules of one library for `bench aggregation`.

    python -m benchmarks.bench.aggregation_worker fedgpt2|byzfl FOLDER N D

The contributions are the first D values of each of N fp32 files. Our rules read the memory-mapped files;
those of byzfl need one matrix in memory. The time to compute norms and to allocate the result is not measured.
"""

import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from benchmarks.bench.byzfl_baseline import byzfl_rules
from benchmarks.bench.worker import forget_peak, memory, release, serve
from fedgpt2.model.device.selection import prepare, set_threads
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.aggregation.interface import byzantine
from fedgpt2.validator.aggregation.registry import RULES

Candidate = Callable[[], object]


def fedgpt2_candidates(rows: list[Tensor]) -> Mapping[str, Candidate]:
    """Return the functions to time, by name: our rules, and `read`, which only sums all values."""
    norms = [norm(row) for row in rows]
    out = torch.zeros_like(rows[0])
    f = byzantine(len(rows), 0)
    candidates: dict[str, Candidate] = {"read": lambda: [float(row.sum()) for row in rows]}
    for name in RULES.names:
        candidates[name] = partial(RULES[name], rows, norms, f, out)
    return candidates


def peers(rows: list[Tensor]) -> Mapping[str, Candidate]:
    """Return the rules of the library byzfl as functions to time, by name. All use one matrix, and may overwrite it."""
    matrix = torch.stack(rows)
    rules = byzfl_rules(byzantine(len(rows), 0), clip=float(np.median([norm(row) for row in rows])))
    return {name: partial(rule, matrix) for name, rule in rules.items()}


def main(library: str, folder: str, n: str, d: str) -> None:
    """Run the commands that arrive on standard input, such as timing one rule, until the input ends."""
    if library == "byzfl":
        set_threads(0)
    else:
        prepare("cpu")
    release()
    base = memory()["resident_mb"]
    mapped = [np.memmap(Path(folder) / f"{i}.bin", np.float32, "c", shape=(int(d),)) for i in range(int(n))]
    rows = [torch.from_numpy(array) for array in mapped]
    candidates = peers(rows) if library == "byzfl" else fedgpt2_candidates(rows)

    def run(name: str) -> dict[str, float]:
        release()
        forget_peak()
        start = time.perf_counter()
        candidates[name]()
        return {"seconds": time.perf_counter() - start, "peak_mb": memory()["peak_mb"], "base_mb": base}

    serve({"run": run})


if __name__ == "__main__":
    main(*sys.argv[1:])
