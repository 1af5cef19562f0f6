"""Measure groups of a host and its friends against the same command without friends, under a virtual clock.

    .venv/bin/python -m benchmarks.groups.world [--seeds FIRST LAST] [--named NAME ...] [--table FILE] [--log FOLDER]

A seed draws 1 to 8 friends with their speeds, links and arrivals, the kind of run, and for odd seeds some faults
(`tests.world.groups`). The named groups are ordinary ones, in runs four times as long. Each finished group is appended
to the table, and only missing ones are run, so two of these commands can share the work.

It holds if no run breaks an invariant (`tests.world.invariants`), no group without faults has less than 0.9 of the
tokens a second of its host alone, those with a good friend have 1.3 in the median, and each named group reaches its
figure. The exit code is 1 otherwise.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from collections.abc import Mapping
from contextlib import ExitStack
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from statistics import median
from typing import Any

from tests.world.groups import Friend, Group, Library, draw_group, run_group

from benchmarks import RESULTS
from fedgpt2.bench.report import commit, hardware
from fedgpt2.errors import FedGPT2Error

TABLE = RESULTS / "groups.jsonl"
MIN_GAIN = 0.9
MEDIAN_GAIN = 1.3
_STEPS = 2400
NAMED = {  # the friends, and the least gain
    "one equal friend": ((Friend(),), 1.6),
    "one equal friend, and two on poor links": ((Friend(), Friend(1, 0.1), Friend(0.5, 0.1)), 1.5),
    "three equal friends": ((Friend(),) * 3, 2.5),
    "a friend that is eight times as fast": ((Friend(8),), 3.0),
    "a laptop of a fiftieth of the speed": ((Friend(0.02),), 0.95),
}

Row = dict[str, Any]


def read(table: Path) -> dict[str, Row]:
    """Return the rows of a table by their names."""
    lines = table.read_text().splitlines() if table.exists() else []
    return {row["name"]: row for row in map(json.loads, lines)}


def alone_name(group: Group) -> str:
    """Return the name of the row with which a group is compared. A host that is alone never uses its mirror."""
    kinds = ["conversations"] * group.chat + ["LoRA"] * group.lora + ["follower"] * (group.extra == "follower")
    return ", ".join([f"alone for {group.steps} steps", *kinds])


def measure(name: str, group: Group, library: Library, logs: Path | None) -> Row:
    """Play a group, and return its row."""
    began = time.process_time()
    row = {"name": name, "date": f"{datetime.now(UTC):%Y-%m-%d}", "commit": commit(), "alone": alone_name(group)}
    row["hardware"] = hardware()
    row["has_faults"] = bool(group.faults)
    row["has_good_friend"] = any(each.speed >= 0.5 and each.link >= 1 for each in group.friends)
    with ExitStack() as stack:
        folder = stack.enter_context(tempfile.TemporaryDirectory())
        log = partial(print, file=stack.enter_context((logs / name).open("w"))) if logs else None
        try:
            row |= asdict(run_group(group, library, folder, log))
        except FedGPT2Error as error:
            row["problems"] = [f"a program has failed: {error}"]
    return row | {"seconds": round(time.process_time() - began)}


def gain(row: Row, rows: Mapping[str, Row]) -> float:
    """Return a group's tokens a second, in multiples of those of its host alone."""
    return float(row.get("speed", 0.0) / rows[row["alone"]]["speed"])


def figures(rows: Mapping[str, Row]) -> Row:
    """Return the table of the named groups in Markdown, the figures of the seeded ones, and what has not held."""
    named = {name: rows[name] for name in NAMED if name in rows}
    lines = ["| friends | tokens a second | final loss |", "|---|---|---|"]
    lines += [f"| none | 1 | {rows[row['alone']]['loss']:.2f} |" for row in [*named.values()][:1]]
    lines += [f"| {name} | {gain(row, rows):.2f} | {row['loss']:.2f} |" for name, row in named.items()]
    seeded = [row for name, row in rows.items() if name.startswith("seed")]
    steady = {row["name"]: gain(row, rows) for row in seeded if not row["has_faults"]}
    good = [steady[row["name"]] for row in seeded if row["name"] in steady and row["has_good_friend"]]
    misses = [f"{row['name']}: {problem}" for row in rows.values() for problem in row["problems"]]
    misses += [f"{name}: {found:.2f} of the host alone" for name, found in steady.items() if found < MIN_GAIN]
    misses += [f"{name}: below {NAMED[name][1]}" for name, row in named.items() if gain(row, rows) < NAMED[name][1]]
    if good and median(good) < MEDIAN_GAIN:
        misses.append(f"with a good friend, the median is {median(good):.2f}")
    return {
        "table": "\n".join(lines),
        "seeds": len(seeded),
        "broken": sum(bool(row["problems"]) for row in seeded),
        "steady": len(steady),
        "worst": min(steady.values(), default=None),
        "best": max(steady.values(), default=None),
        "good": len(good),
        "median": median(good) if good else None,
        "changes": max((rows[name].get("changes", 0) for name in steady), default=0),
        "misses": misses,
        "machines": sorted({row["hardware"] for row in rows.values()}),
        "date": max(row["date"] for row in rows.values()),
        "commit": ", ".join(dict.fromkeys(row["commit"] for row in rows.values())),
    }


def main() -> int:
    """Run the missing groups, and print the figures of all."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs=2, default=[1, 100], metavar=("FIRST", "LAST"))
    parser.add_argument("--named", nargs="*", default=[""], help="run the groups whose names contain one of these")
    parser.add_argument("--table", type=Path, default=TABLE)
    parser.add_argument("--log", type=Path, help="write what the programs of each group print to this folder")
    arguments = parser.parse_args()
    os.environ["HF_HUB_OFFLINE"] = "1"
    first, last = arguments.seeds
    chosen = [name for name in NAMED if any(text in name for text in arguments.named)]
    groups = {name: Group(NAMED[name][0], _STEPS) for name in chosen}
    groups |= {f"seed {seed}": draw_group(seed) for seed in range(first, last + 1)}
    with tempfile.TemporaryDirectory() as folder:
        library = Library(folder)
        for name, group in groups.items():
            alone = replace(group.alone, extra=group.extra * (group.extra == "follower"))
            needed = {name: group} if group.faults else {alone_name(group): alone, name: group}
            for each, wanted in needed.items():
                if each not in read(arguments.table):
                    row = measure(each, wanted, library, arguments.log)
                    with arguments.table.open("a") as file:
                        print(json.dumps(row), file=file)
    found = figures(read(arguments.table))
    print(found.pop("table"), json.dumps(found, indent=1), sep="\n\n")
    return int(bool(found["misses"]))


if __name__ == "__main__":
    sys.exit(main())
