"""The figures that follow from the runs of `speedup.py` and `speedup_torchft.py`."""

import json
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import fedgpt2

TABLE = Path(__file__).parent / "results" / "speedup.jsonl"
SPEED = 110_000
GROUPS = {  # -> its name, and the speeds of its miners as shares of `SPEED`
    "two": ("2", (1,) * 2),
    "four": ("4", (1,) * 4),
    "eight": ("8", (1,) * 8),
    "sixteen": ("16", (1,) * 16),
    "unequal": ("8 of speeds 1:1:2:2:4:4:8:8", (0.125, 0.125, 0.25, 0.25, 0.5, 0.5, 1, 1)),
    "churn": ("8, one replaced in each tenth", (1,) * 8),
    "eight2": ("8, with twice the model", (1,) * 8),
}

Row = dict[str, Any]


def read(path: Path) -> list[Row]:
    """Return the runs."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def figures(rows: Sequence[Row]) -> Row:
    """Compare each group with the best run of one machine that has its model and seed, and so its held-out text."""
    ours = sorted((row for row in rows if row["group"] in GROUPS), key=lambda row: [*GROUPS].index(row["group"]))
    compared = [_compared(row, rows) for row in ours]
    eight = [row for row in compared if row["group"] == "eight" and row["reached"]]
    worst = min(eight, key=lambda row: row["ratio"])
    home = fedgpt2.forecast(speeds=[str(SPEED)] * 8, **{"validator.down": 100.0, "validator.up": 20.0})
    return {
        "worst": worst,
        "best": max(eight, key=lambda row: row["ratio"]),
        "shown": next(row for row in eight if row["seed"] == 1),
        "torchft": min((row for row in rows if row["group"] == "torchft"), key=lambda row: row["loss"], default=None),
        "table": "\n".join(map(_line, compared)),
        "home": {"plain": 3600 * home.hours, "mirror": 3600 * home.hours_with_mirror},
        "reduced": max(sum(row["reduced_steps"].values()) / row["rounds"] for row in eight),
        "unused": max(row["answers_without_weight"] for row in eight),
        "verified": min(miner["verified"] for row in eight for miner in row["miners"]),
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
    }


def _compared(row: Row, rows: Sequence[Row]) -> Row:
    """Add to a run its baseline, the seconds until it has that one's loss, and what `fedgpt2 plan` says of them."""
    baseline = "alone2" if row["group"] == "eight2" else "alone"
    same = [each for each in rows if (each["group"], each["seed"]) == (baseline, row["seed"])]
    alone = min(same, key=lambda each: each["loss"])
    reached = seconds_until(row["curve"], alone["loss"])
    plan = fedgpt2.forecast(speeds=[str(SPEED * share) for share in GROUPS[row["group"]][1]])
    ratio = alone["seconds"] / reached if reached else None
    return row | {"alone": alone, "reached": reached, "ratio": ratio, "planned": plan.hours_alone / plan.hours}


def seconds_until(curve: Sequence[Sequence[float]], loss: float) -> float | None:
    """Return when a `curve` of seconds and losses first reaches `loss`, between two evaluations; None if never."""
    for (began, above), (ended, below) in pairwise(curve):
        if below <= loss < above:
            return began + (ended - began) * (above - loss) / (above - below)
    return None


def _line(row: Row) -> str:
    tokens = row.get("planned_tokens", row["tokens"])
    missed = f"ends {row['loss'] - row['alone']['loss']:.3f} above, in {row['seconds']:,} s"
    found = f"{row['ratio']:.2f}" if row["reached"] else missed
    cells = GROUPS[row["group"]][0], row["seed"], f"{tokens / 1e6:.1f}M", found, f"{row['planned']:.2f}"
    return f"| {' | '.join(map(str, cells))} |"
