"""The figures that follow from the runs of `speedup.py`."""

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

TABLE = Path(__file__).parent / "results" / "speedup.jsonl"

Row = dict[str, Any]


def read(path: Path) -> list[Row]:
    """Return the runs."""
    return [json.loads(line) for line in path.read_text().splitlines()]


def figures(rows: Sequence[Row]) -> Row:
    """Compare each group with the best run of one machine that has its seed, and so its held-out text."""
    groups = [row for row in rows if row["group"] != "alone"]
    best = min((row for row in groups if row["group"] == "eight"), key=lambda row: row["loss"])
    alone = _alone(rows, best["seed"])
    reached = _first_below(best, alone["loss"])
    verdict = "**Eight miners have not reached its final loss.**"
    if reached is not None:
        verdict = f"**Eight miners reach its final loss {alone['seconds'] / reached:.1f} times as soon.**"
    return {
        "alone": alone,
        "best": best,
        "verdict": verdict,
        "table": "\n".join(_line(row, _alone(rows, row["seed"])) for row in groups),
        "reduced": sum(best["reduced_steps"].values()) / best["rounds"],
        "unused": best["answers_without_weight"],
        "verified": min(miner["verified"] for miner in best["miners"]),
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
    }


def _alone(rows: Sequence[Row], seed: int) -> Row:
    return min((row for row in rows if (row["group"], row["seed"]) == ("alone", seed)), key=lambda row: row["loss"])


def _first_below(row: Row, loss: float) -> int | None:
    """Return the seconds of a run's first evaluation at or below `loss`; None if it has none."""
    return next((seconds for seconds, found in row["curve"] if found <= loss), None)


def _line(row: Row, alone: Row) -> str:
    both = max(row["loss"], alone["loss"])
    own, theirs = (_first_below(each, both) or 0 for each in (row, alone))
    cells = row["group"], row["seed"], f"{row['tokens']:,}", f"{row['loss']:.3f}", f"{row['seconds']:,}"
    return f"| {' | '.join(map(str, cells))} | {theirs / own:.1f} |"
