"""The figures that follow from the runs of `speedup.py` and `speedup_torchft.py`."""

import json
from collections.abc import Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import fedgpt2
from benchmarks import RESULTS
from fedgpt2.config.forecast import ForecastSettings, ValidatorLink

TABLE = RESULTS / "speedup.jsonl"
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
    by_seed = sorted(rows, key=lambda row: row["seed"])
    ours = [row for group in GROUPS for row in by_seed if row["group"] == group]
    compared = [_compared(row, rows) for row in ours]
    eight = [row for row in compared if row["group"] == "eight" and row["reached"]]
    worst = min(eight, key=lambda row: row["ratio"])
    home = fedgpt2.forecast(ForecastSettings((str(SPEED),) * 8, validator=ValidatorLink(down=100.0, up=20.0)))
    return {
        "worst": worst,
        "shown": next(row for row in eight if row["seed"] == 1),
        "torchft": min((row for row in rows if row["group"] == "torchft"), key=lambda row: row["loss"], default=None),
        "table": "\n".join(map(_line, compared)),
        "runs": "\n".join(map(_run, sorted(rows, key=lambda row: (row["group"], row["seed"])))),
        "home": {"plain": home.hours_alone / home.hours, "mirror": home.hours_alone / home.hours_with_mirror},
        "whole": _whole(worst),
        "reduced": max(sum(row["reduced_steps"].values()) / row["rounds"] for row in eight),
        "unused": max(row["answers_without_weight"] for row in eight),
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
    }


def _compared(row: Row, rows: Sequence[Row]) -> Row:
    """Add to a run its baseline, the seconds until it has that one's loss, and what `fedgpt2 plan` says of them."""
    baseline = "alone2" if row["group"] == "eight2" else "alone"
    same = [each for each in rows if (each["group"], each["seed"]) == (baseline, row["seed"])]
    alone: Row = min(same, key=lambda each: each["loss"])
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


def _whole(row: Row) -> float:
    """Return how many times as soon as one machine a group ends its whole run."""
    return float(row["alone"]["seconds"] / row["seconds"])


def _run(row: Row) -> str:
    flags = f"`{row['flags']}`" if row["flags"] else ""
    cells = row["group"], row["seed"], flags, f"{row['tokens']:,}", f"{row['loss']:.3f}", f"{row['seconds']:,}"
    return f"| {' | '.join(map(str, cells))} |"


def _line(row: Row) -> str:
    tokens: int = row.get("planned_tokens") or row["tokens"]
    missed = f"**never**: ends {row['loss'] - row['alone']['loss']:.2f} above, at {_whole(row):.1f}"
    found = f"{row['ratio']:.2f}" if row["reached"] else missed
    cells = GROUPS[row["group"]][0], row["seed"], f"{tokens / 1e6:.1f}M", found, f"{row['planned']:.2f}"
    return f"| {' | '.join(map(str, cells))} |"
