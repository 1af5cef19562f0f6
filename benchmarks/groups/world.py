"""Measure groups of a host and its friends against the same command without friends, under a virtual clock.

    .venv/bin/python -m benchmarks.groups.world [--seeds FIRST LAST [STEP]] [--table FILE] [--log FOLDER]

A seed draws one of the README's lines, 1 to 16 friends with their speeds, links and arrivals, changes of speed, and if
it is odd some faults (`tests.world.groups`). Each finished run is appended to the table, and only missing ones are
played, so two of these commands can share the work. A group that misses a target is played with two further values of
`--run.seed`, and judged by the mean of the three.

It holds if no run breaks an invariant (`tests.world.invariants`), and the groups without faults reach the targets of
`figures.py`. The exit code is 1 otherwise.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import torch
from tests.world.groups import Group, Library, draw_group, run_group

from benchmarks import RESULTS
from benchmarks.bench.report import commit, hardware
from benchmarks.groups.figures import AS_GOOD, Row, Verdict, figures, read
from fedgpt2.errors import FedGPT2Error

TABLE = RESULTS / "groups.jsonl"
FURTHER_SEEDS = (1, 2)


@dataclass(frozen=True)
class Bench:
    """Plays the runs that its `table` lacks."""

    table: Path
    library: Library
    logs: Path | None
    compares: bool  # whether a group without faults is compared with its host alone
    is_thorough: bool  # whether a miss is checked with further seeds

    def judge(self, name: str, group: Group) -> None:
        """Play a group and, unless it has faults, all that it is compared with."""
        if group.faults or not self.compares:
            self.row(name, group, "group", group, 0)
            return
        runs = self.compared(name, group, 0)
        if self.is_thorough and "alone" in runs and any(Verdict.of([runs]).misses()):
            for seed in FURTHER_SEEDS:
                self.compared(name, group, seed)

    def compared(self, name: str, group: Group, seed: int) -> dict[str, Row]:
        """Return the rows of a group with one `--run.seed`, by their roles."""
        row = partial(self.row, name, group, seed=seed)
        together = row("group", group)
        if "loss" not in together:
            return {"group": together}
        alone = row("alone", group.alone)
        runs = {"group": together, "alone": alone}
        if (
            group.line.has_length
            and together["seconds"] < alone["seconds"]
            and together["loss"] > alone["loss"] + AS_GOOD
        ):
            runs["stopped"] = row("stopped", replace(group.alone, stop=together["seconds"]))
        return runs

    def row(self, name: str, group: Group, role: str, played: Group, seed: int) -> Row:
        """Return the row of the run that has this `role` for a `group`. Runs without friends serve several groups."""
        rows = [row for row in read(self.table) if row["played"] == repr(played) and row["seed"] == seed]
        if own := [row for row in rows if (row["group"], row["role"]) == (name, role)]:
            return own[0]
        row = rows[0] if rows else self._measure(f"{name} {role} {seed}", played, seed)
        row = row | {
            "group": name,
            "role": role,
            "line": str(group.line),
            "has_length": group.line.has_length,
            "has_faults": bool(group.faults),
            "has_good_friend": any(each.speed >= 0.5 and each.link >= 1 for each in group.friends),
            "is_steady": played == Group(played.line),
        }
        with self.table.open("a") as file:
            print(json.dumps(row), file=file)
        return row

    def _measure(self, title: str, group: Group, seed: int) -> Row:
        began = time.process_time()
        row = {"date": f"{datetime.now(UTC):%Y-%m-%d}", "commit": commit(), "hardware": hardware(), "seed": seed}
        with ExitStack() as stack:
            folder = stack.enter_context(tempfile.TemporaryDirectory())
            log = partial(print, file=stack.enter_context((self.logs / title).open("w"))) if self.logs else None
            try:
                row |= asdict(run_group(group, self.library, folder, log, {"run.seed": seed} if seed else {}))
            except FedGPT2Error as error:
                row["problems"] = [f"a program has failed: {error}"]
        return row | {"played": repr(group), "cpu_seconds": round(time.process_time() - began)}


def main() -> int:
    """Play the missing runs, and print the figures of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1001, 1020], help="the first, the last, and a step")
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--library", type=Path, default="runs/world", help="keeps the texts and the base model")
    parser.add_argument("--log", type=Path, help="write what the programs of each run print to this folder")
    parser.add_argument("--once", action="store_true", help="play no further seeds for a group that misses a target")
    parser.add_argument("--invariants", action="store_true", help="check only these, and play no host alone")
    arguments = parser.parse_args()
    os.environ["HF_HUB_OFFLINE"] = "1"
    torch.set_num_threads(1)
    gc.freeze()  # or a third of the time would go into collecting garbage
    gc.set_threshold(20_000)
    if arguments.log:
        arguments.log.mkdir(parents=True, exist_ok=True)
    first, last, *step = arguments.seeds
    library = Library(arguments.library.resolve())
    bench = Bench(arguments.table, library, arguments.log, not arguments.invariants, not arguments.once)
    for seed in range(first, last + 1, *step):
        bench.judge(f"seed {seed}", draw_group(seed))
    found = figures(read(arguments.table))
    print(found.pop("table"), json.dumps(found, indent=1), sep="\n\n")
    return int(bool(found["misses"]))


if __name__ == "__main__":
    sys.exit(main())
