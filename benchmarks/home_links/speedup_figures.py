"""The speed-ups that follow from the runs of `speedup.py` and `lora_speedup.py`.

    python -m benchmarks.home_links.speedup_figures pretraining|lora FILE

The file has the lines that these have printed, among them those of the loop with two lengths.
"""

import argparse
import json
import math
from collections import Counter
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, linear_regression
from typing import Any
from unittest import mock

import fedgpt2
from benchmarks.home_links.speedup_groups import GROUPS, LORA_MODEL, LORA_SPEED, LORA_TOKENS, SPEED, Group
from fedgpt2.config import Model

MAX_CORRECTION = 0.04  # nats by which a group may miss the baseline's loss

Row = dict[str, Any]


@dataclass(frozen=True)
class Baseline:
    """One machine: the mean of its seeds, and how its final loss falls with the length of its run."""

    loss: float
    seconds: float
    slope: float  # nats for each factor of e in tokens; negative
    runs: Sequence[Row]

    @classmethod
    def of(cls, rows: Sequence[Row]) -> "Baseline":
        """Take the rate and length that have most seeds, or else the first row's. One seed must have other lengths."""
        ((setting, _),) = Counter((row.get("lr"), row["tokens"]) for row in rows).most_common(1)
        lr, tokens = setting
        runs = matching(rows, lr=lr, tokens=tokens)
        seed = next(row["seed"] for row in rows if row["tokens"] != tokens)
        lengths = matching(rows, lr=lr, seed=seed)
        line = linear_regression([math.log(row["tokens"]) for row in lengths], [row["loss"] for row in lengths])
        return cls(mean(runs, "loss"), mean(runs, "seconds"), line.slope, runs)

    @property
    def per_tenth(self) -> float:
        """The nats by which a tenth more tokens lower the loss."""
        return -self.slope * math.log(1.1)

    @property
    def losses(self) -> str:
        """The lowest and the highest loss of its seeds."""
        return spread([row["loss"] for row in self.runs], ".3f")

    def speedup(self, row: Row) -> float:
        """Return how many times as long one machine needs for a run's loss. Raises ValueError if that is too high."""
        excess = row["loss"] - self.loss
        if excess > MAX_CORRECTION:
            raise ValueError(f"{row['group']} ends {excess:.3f} above the baseline: run it with more tokens")
        return self.seconds / row["seconds"] * math.exp(max(excess, -MAX_CORRECTION) / self.slope)

    def cells(self, rows: Sequence[Row]) -> list[str]:
        """Return the columns of a group's runs: seeds, tokens relative to its own, loss, and speed-up."""
        tokens = mean(rows, "tokens") / mean(self.runs, "tokens")
        measured = [str(len(rows)), f"{tokens:.2f}", f"{mean(rows, 'loss'):.3f}"]
        if any(row["loss"] - self.loss > MAX_CORRECTION for row in rows):
            return [*measured, f"**misses the loss**; below {self.seconds / mean(rows, 'seconds'):.2f}"]
        speedups = [*map(self.speedup, rows)]
        each = f" ({spread(speedups, '.2f')})" if len(rows) > 1 else ""
        return [*measured, f"**{fmean(speedups):.2f}**{each}"]


def read(path: Path) -> list[Row]:
    """Return the runs of a table that had no further flags."""
    return matching([json.loads(line) for line in path.read_text().splitlines()], flags="")


def matching(rows: Sequence[Row], **values: object) -> list[Row]:
    """Return the rows that have these values."""
    return [row for row in rows if all(row.get(key) == value for key, value in values.items())]


def mean(rows: Sequence[Row], key: str) -> float:
    """Return the mean of a column."""
    return fmean(row[key] for row in rows)


def spread(values: Sequence[float], form: str) -> str:
    """Return the smallest and the largest value as text."""
    return f"{min(values):{form}} to {max(values):{form}}"


def pretraining(rows: Sequence[Row]) -> Row:
    """Return the figures of `speedup.py`."""
    loop = Baseline.of(matching(rows, group="loop"))
    lines = [["miners", "validator's link", "seeds", "tokens", "loss", "speed-up", "planned", "loss on repeated pairs"]]
    errors = []
    for name, group in GROUPS.items():
        if runs := matching(rows, group=name, usual_weights=False):
            planned = _planned(group)
            errors.append(abs(planned / fmean(map(loop.speedup, runs)) - 1))
            link = "100/20" if group.at_home else "1,000"
            lines.append([group.name, link, *loop.cells(runs), f"{planned:.2f}", f"{mean(runs, 'copy_loss'):.2f}"])
    return origin(rows) | {
        "loop": loop,
        "copying": spread([row["copy_loss"] for row in loop.runs], ".2f"),
        "table": _table(lines),
        "plan_error": max(errors),
    }


def lora(rows: Sequence[Row]) -> Row:
    """Return the figures of `lora_speedup.py`; those of one model are under its name."""
    found = origin(rows)
    lines = [["model", "machines", "seeds", "tokens", "loss", "speed-up", "planned"]]
    for model in ("small", "distilgpt2"):
        loop = Baseline.of(matching(rows, model=model, group="loop"))
        found[model] = {"loop": loop, "four": matching(rows, model=model, group="4")[0]}
        lines.append([model, "the loop", str(len(loop.runs)), "1", f"{loop.loss:.3f}", "1", ""])
        for machines in (2, 4):
            if runs := matching(rows, model=model, group=str(machines)):
                lines.append(["", str(machines), *loop.cells(runs), f"{_planned_lora(machines):.2f}"])
    return found | {"table": _table(lines)}


def _planned(group: Group) -> float:
    link = {"mirror": group.mirror} if group.at_home else {"down": 1000, "up": 1000}
    plan = fedgpt2.forecast(speeds=[str(SPEED * share) for share in group.speeds], validator=link)
    return plan.hours_alone / plan.hours


def _planned_lora(machines: int) -> float:
    # only the sizes count, so the model need not be on this machine
    with mock.patch("fedgpt2.api.forecast.planned_model", return_value=Model(LORA_MODEL, init="Llama-3.2-1B")):
        plan = fedgpt2.forecast(speeds=[str(LORA_SPEED)] * machines, tokens=LORA_TOKENS)
    return plan.hours_alone / plan.hours


def origin(rows: Sequence[Row]) -> Row:
    """Return the date, commits and machines of some runs, and the lowest credit of a miner in them."""
    return {
        "date": max(row["date"] for row in rows),
        "commit": ", ".join(sorted({row["commit"] for row in rows})),
        "machines": {row["hardware"] for row in rows},
        "credited": min(row.get("credited", 1.0) for row in rows),
    }


def _table(lines: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in lines)


if __name__ == "__main__":
    kinds = {"pretraining": pretraining, "lora": lora}
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("kind", choices=kinds)
    parser.add_argument("file", type=Path)
    given = parser.parse_args()
    print(kinds[given.kind](read(given.file))["table"])
