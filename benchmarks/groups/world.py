"""Measure groups of a host and its friends against the same command without friends, under a virtual clock.

    .venv/bin/python -m benchmarks.groups.world [--seeds FIRST LAST] [--named NAME ...] [--table FILE] [--log FOLDER]

A seed draws 1 to 8 friends with their speeds, links and arrivals, the kind of run, and for odd seeds some faults
(`tests.world.groups`). The named groups are ordinary ones, in runs four times as long. Each finished group is appended
to the table, and only missing ones are run, so two of these commands can share the work.

It holds if no run breaks an invariant (`tests.world.invariants`), no group without faults has less than 0.9 of the
tokens a second of its host alone, those with a good friend have 1.3 in the median, each named group reaches its
figure, and a quarter that answers at once with junk leaves 95 % of the fall of the loss and of the tokens a second. The
exit code is 1 otherwise.
"""

import argparse
import json
import os
import sys
import tempfile
import time
from contextlib import ExitStack
from dataclasses import asdict, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from tests.world.groups import Friend, Group, Library, draw_group, run_group

from benchmarks import RESULTS
from benchmarks.groups.figures import HONEST, NAMED, WITH_JUNK, Row, figures, read
from fedgpt2.errors import FedGPT2Error
from fedgpt2.tools.bench.report import commit, hardware

TABLE = RESULTS / "groups.jsonl"
STEPS = 2400
FRIENDS = (  # of the `NAMED` groups
    (Friend(),),
    (Friend(), Friend(1, 0.1), Friend(0.5, 0.1)),
    (Friend(),) * 3,
    (Friend(8),),
    (Friend(0.02),),
)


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
    named = {name: Group(friends, STEPS) for name, friends in zip(NAMED, FRIENDS, strict=True)}
    named[HONEST] = Group((Friend(),) * 2, STEPS // 2)
    named[WITH_JUNK] = Group((Friend(), Friend(), Friend(sends_junk=True)), STEPS // 2)
    groups = {name: group for name, group in named.items() if any(text in name for text in arguments.named)}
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
