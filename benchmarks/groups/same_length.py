"""Train a host alone, with one friend and with three, for the same `--epochs`, under a virtual clock. Prints JSON.

    python -m benchmarks.groups.same_length

All machines are equal, and have home links. The exit code is 1 unless each group, in the mean of two seeds, ends sooner
than its host alone, and with a test loss that is at most 0.02 higher.
"""

import gc
import json
import sys
import tempfile
from pathlib import Path
from statistics import fmean

import torch
from tests.world.groups import LINES, Friend, Group, Library, run_group
from tests.world.library import Line

from benchmarks.bench.report import commit, hardware

SEEDS = (1, 2)
MACHINES = (1, 2, 4)
AS_GOOD = 0.02  # nats per token


def measure(line: Line, machines: int, library: Library) -> dict[str, float]:
    """Return the means over the seeds of the time, the tokens and the test loss."""
    outcomes = []
    for seed in SEEDS:
        with tempfile.TemporaryDirectory() as folder:
            outcome = run_group(Group(line, (Friend(),) * (machines - 1)), library, folder, more={"run.seed": seed})
        print(line, machines, seed, outcome.seconds, outcome.tokens, outcome.loss, *outcome.problems, file=sys.stderr)
        outcomes.append(outcome)
    return {key: round(fmean(getattr(each, key) for each in outcomes), 4) for key in ("seconds", "tokens", "loss")}


def main() -> int:
    """Play all groups."""
    torch.set_num_threads(1)
    gc.freeze()  # or a third of the time would go into collecting garbage
    gc.set_threshold(20_000)
    library = Library(Path("runs/world").resolve())
    runs = {line.kind: [measure(line, each, library) for each in MACHINES] for line in LINES if line.epochs}
    holds = all(
        group["seconds"] < alone["seconds"] and group["loss"] <= alone["loss"] + AS_GOOD
        for alone, *groups in runs.values()
        for group in groups
    )
    print(json.dumps({"commit": commit(), "hardware": hardware(), "runs": runs, "holds": holds}))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
