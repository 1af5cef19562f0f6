"""The figures that follow from the runs of `speedup.py`."""

import json
import math
from collections.abc import Sequence
from pathlib import Path
from statistics import linear_regression
from typing import Any

import fedgpt2
from benchmarks import RESULTS
from benchmarks.home_links.speedup_groups import GROUPS, SPEED, Group, seconds_alone

TABLE = RESULTS / "speedup.jsonl"
TOKENS = 3_700_000  # of the baseline: 20 for each parameter

Row = dict[str, Any]


def read(path: Path) -> list[Row]:
    """Return the runs."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def figures(rows: Sequence[Row]) -> Row:
    """Compare each group's last run with the defaults to the best run of one machine. All must have one seed."""
    alone = [row for row in rows if row["group"] == "alone"]
    best = min((row for row in alone if row["planned_tokens"] == TOKENS), key=lambda row: row["loss"])
    baseline = best | {"seconds": seconds_alone(best["tokens"], best["rounds"])}

    # One machine's final loss falls along a line in the logarithm of its tokens.
    lengths = [row for row in alone if row["flags"] == best["flags"]]
    line = linear_regression([math.log(row["tokens"]) for row in lengths], [row["loss"] for row in lengths])

    last = {row["group"]: row for row in rows if not row["flags"]}
    groups = {name: _compared(last[name], baseline, line.slope) for name in GROUPS if name in last}
    return groups | {
        "alone": baseline,
        "per_tenth": -line.slope * math.log(1.1),
        "table": "\n".join(map(_line, groups.values())),
        "credited": min(miner["verified"] for row in groups.values() for miner in row["miners"]),
        "plan_error": max(abs(row["planned"] / row["ratio"] - 1) for row in groups.values()),
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
    }


def _compared(row: Row, baseline: Row, slope: float) -> Row:
    """Add how many times as long one machine needs for the run's final loss, and what `fedgpt2 plan` says of that."""
    whole = baseline["seconds"] / row["seconds"]
    ratio = whole * math.exp((row["loss"] - baseline["loss"]) / slope)
    return row | {"whole": whole, "ratio": ratio, "planned": _planned(GROUPS[row["group"]])}


def _planned(group: Group) -> float:
    link = {"mirror": group.mirror} if group.at_home else {"down": 1000, "up": 1000}
    plan = fedgpt2.forecast(speeds=[str(SPEED * share) for share in group.speeds], validator=link)
    return plan.hours_alone / plan.hours


def _line(row: Row) -> str:
    group = GROUPS[row["group"]]
    cells = [
        group.name,
        "100/20" if group.at_home else "1,000",
        f"{row['tokens'] / 1e6:.1f}M",
        f"{row['loss']:.3f}",
        f"{row['seconds']:,}",
        f"**{row['ratio']:.2f}**",
        f"{row['planned']:.2f}",
    ]
    return f"| {' | '.join(cells)} |"
