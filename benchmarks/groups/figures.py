"""The figures and the targets of `world.py`. Reading its table needs none of the packages of the tests.

A row is one run. Its `group` is a seed or a name, and its `role` says which run it is:

    group     the host with its friends
    alone     the same command without friends
    stopped   that command, with Ctrl-C at the moment at which the group was done
"""

import json
import math
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import fmean, median
from typing import Any

AS_GOOD = 0.03  # nats by which a model may be worse
WORSE = 0.05  # the same at the end of a run with a length
LATER = 1.1  # a run without a length may take so many times as long
SOONER = 1.4  # in the median, with a good friend

Row = dict[str, Any]
Runs = Mapping[str, Row]  # of one group and one `--run.seed`, by role


def read(table: Path) -> list[Row]:
    """Return the rows of a table."""
    return [*map(json.loads, table.read_text().splitlines())] if table.exists() else []


def seconds_until(curve: Sequence[Sequence[float]], loss: float) -> float:
    """Return when a `curve` of times and validation losses has fallen to `loss`, between two points along a line."""
    for (began, before), (ended, after) in pairwise(curve):
        if after <= loss < before:
            return began + (ended - began) * (before - loss) / (before - after)
    return math.inf


@dataclass(frozen=True)
class Verdict:
    """A group without faults against its host alone. The figures are means over the seeds of the run."""

    name: str
    line: str
    has_length: bool
    has_good_friend: bool
    worse: float  # than the host's final model, in nats on the test text
    worse_at_once: float  # than the host's model at the moment at which the group was done
    later: float  # its whole time, relative to the host's
    sooner: float  # how many times as soon it came within `AS_GOOD` of the host's best validation loss; 0: never

    @classmethod
    def of(cls, seeds: Sequence[Runs]) -> "Verdict":
        """Judge the runs of one group."""
        first = seeds[0]["group"]
        return cls(
            name=first["group"],
            line=first["line"],
            has_length=first["has_length"],
            has_good_friend=first["has_good_friend"],
            worse=fmean(runs["group"]["loss"] - runs["alone"]["loss"] for runs in seeds),
            worse_at_once=fmean(runs["group"]["loss"] - runs.get("stopped", runs["alone"])["loss"] for runs in seeds),
            later=fmean(runs["group"]["seconds"] for runs in seeds) / fmean(runs["alone"]["seconds"] for runs in seeds),
            sooner=fmean(map(soonness, seeds)),
        )

    def misses(self) -> Iterator[str]:
        """Yield a line for each target that the group misses."""
        if self.worse_at_once > AS_GOOD if self.has_length else self.worse > AS_GOOD:
            yield f"{self.name}: {self.worse_at_once if self.has_length else self.worse:.3f} worse"
        if not self.has_length and self.later > LATER:
            yield f"{self.name}: {self.later:.2f} times as long"
        if self.has_length and self.worse > WORSE:
            yield f"{self.name}: {self.worse:.3f} worse than the host's final model"


def soonness(runs: Runs) -> float:
    """Return how many times as soon as its host a group comes within `AS_GOOD` of the host's best loss; 0: never."""
    alone = _curve(runs["alone"])
    target = alone[-1][1] + AS_GOOD
    return seconds_until(alone, target) / seconds_until(_curve(runs["group"]), target)


def _curve(row: Row) -> list[tuple[float, float]]:
    """Return the validation losses. Another length has another validation set, so the test loss anchors them."""
    shift = row["loss"] - row["curve"][-1][1] if row["has_length"] else 0.0
    return [(seconds, loss + shift) for seconds, loss in row["curve"]]


def verdicts(rows: Sequence[Row]) -> list[Verdict]:
    """Judge each group without faults whose runs are complete."""
    runs: dict[str, dict[int, dict[str, Row]]] = defaultdict(lambda: defaultdict(dict))
    for row in rows:
        if not row["has_faults"] and "loss" in row:
            runs[row["group"]][row["seed"]][row["role"]] = row
    complete = ([each for each in seeds.values() if {"group", "alone"} <= each.keys()] for seeds in runs.values())
    return [Verdict.of(seeds) for seeds in complete if seeds]


def spreads(rows: Sequence[Row]) -> dict[str, dict[str, float]]:
    """Return for each line by how much the seeds of a steady host differ: in loss, and as a factor in time."""
    by_line: dict[str, dict[int, Row]] = defaultdict(dict)
    for row in rows:
        if row["role"] == "alone" and row["is_steady"]:
            by_line[row["line"]][row["seed"]] = row
    found = {}
    for line, seeds in by_line.items():
        losses = [row["loss"] for row in seeds.values()]
        seconds = [row["seconds"] for row in seeds.values()]
        if len(seeds) > 1:
            found[line] = {"loss": round(max(losses) - min(losses), 3), "time": round(max(seconds) / min(seconds), 2)}
    return found


def table_of(judged: Sequence[Verdict]) -> str:
    """Return a table in Markdown, with a row for each line."""
    lines = ["| command | groups | loss against the host alone | whole time against it | speed-up with a good friend |"]
    lines.append("|---|---|---|---|---|")
    for line in dict.fromkeys(each.line for each in judged):
        groups = [each for each in judged if each.line == line]
        worse = [each.worse for each in groups]
        later = [each.later for each in groups]
        sooner = sorted(each.sooner for each in groups if each.has_good_friend)
        cells = [line, len(groups), f"{min(worse):+.2f} to {max(worse):+.2f}", f"{min(later):.2f} to {max(later):.2f}"]
        cells.append(", ".join(f"{each:.1f}" if each else "not reached" for each in sooner))
        lines.append(f"| {' | '.join(map(str, cells))} |")
    return "\n".join(lines)


def figures(rows: Sequence[Row]) -> Row:
    """Return the figures of all groups, and what has not held."""
    groups = [row for row in rows if row["role"] == "group" and not row["seed"]]
    judged = verdicts(rows)
    good = [each.sooner for each in judged if each.has_good_friend]
    misses = [f"{row['group']}: {problem}" for row in rows for problem in row["problems"]]
    misses += [line for each in judged for line in each.misses()]
    if good and median(good) < SOONER:
        misses.append(f"with a good friend, the median is {median(good):.2f}")
    return {
        "table": table_of(judged),
        "groups": len(groups),
        "broken": sum(bool(row["problems"]) for row in groups),
        "problems": "".join(f"\nIn {row['group']}, {problem}." for row in groups for problem in row["problems"]),
        "lost": max((row.get("lost", 0.0) for row in groups if not row["has_faults"]), default=0.0),
        "steady": len(judged),
        "missing": sum(any(each.misses()) for each in judged),
        "worse": sum(each.has_length and each.worse > WORSE for each in judged),
        "good": len(good),
        "median": round(median(good), 2) if good else None,
        "spreads": spreads(rows),
        "misses": misses,
        "machines": sorted({row["hardware"] for row in rows}),
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(dict.fromkeys(row["commit"] for row in rows)),
    }
