"""Draw the pictures of docs/ and studies/ from recorded data.

python -m pip install -r benchmarks/requirements.txt
.venv/bin/python benchmarks/draw.py robustness [--table FILE]     studies/robustness-attacks.svg, robustness-curves.svg
.venv/bin/python benchmarks/draw.py optimizers                    studies/optimizers.svg
.venv/bin/python benchmarks/draw.py home-links                    docs/home-links.svg
"""

import argparse
import math
import sys
from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import matplotlib as mpl

mpl.use("svg")
import matplotlib.pyplot as plt

import speedup_figures
from optimizers import STUDIES
from optimizers import results as optimizer_results
from trials.cells import ATTACKS, NONE, SEEDS, Cell, plan
from trials.table import Result, ResultTable
from trials.twins import completed
from trials.verdicts import LIMIT, LIMIT_ADAPTIVE, Row, judge

ROOT = Path(__file__).resolve().parents[1]
TABLE = ROOT / "benchmarks" / "results" / "robustness.jsonl"
BLUE, PALE_BLUE, RED, PALE_RED, AMBER, GREY = "#1f4e79", "#9bb7d4", "#b03a2e", "#e0a49c", "#c98a1b", "#888888"
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedgpt2",  # the same data gives the same file
    "svg.fonttype": "none",
    "axes.spines.top": False,
    "axes.spines.right": False,
}
LOWEST, HIGHEST = -1.0, 8.0  # percent; values beyond are drawn at the edge


def main() -> int:
    """Draw what the arguments name."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    kinds = parser.add_subparsers(dest="kind", required=True)
    robustness = kinds.add_parser("robustness", help="the two pictures of studies/aggregation.md")
    robustness.add_argument("--table", type=Path, default=TABLE)
    kinds.add_parser("optimizers", help="the picture of studies/optimizers.md")
    kinds.add_parser("home-links", help="the picture of docs/planning.md")
    arguments = parser.parse_args()
    mpl.rcParams.update(STYLE)
    if arguments.kind == "optimizers":
        draw_optimizers(ROOT / "studies" / "optimizers.svg")
    elif arguments.kind == "home-links":
        draw_home_links(ROOT / "docs" / "home-links.svg")
    else:
        results = ResultTable.read(arguments.table).finished(plan(ATTACKS))
        results = completed(results, plan(ATTACKS))
        draw_attacks([row for row in judge(results, ATTACKS) if row.seeds], ROOT / "studies" / "robustness-attacks.svg")
        draw_curves(results, ROOT / "studies" / "robustness-curves.svg")
    return 0


def draw_attacks(rows: Sequence[Row], out: Path) -> None:
    """Final loss of each attack over the attack-free loss: a dot a seed, a ring without the gate, and the limits."""
    figure, axes = plt.subplots(figsize=(8, 0.9 + 0.19 * len(rows)), layout="constrained")
    gated = [(_excess(each.ratio), y, each.ratio <= row.limit) for y, row in enumerate(rows) for each in row.seeds]
    bare = [(_excess(row.bare.ratio), y) for y, row in enumerate(rows) if row.bare]
    for colour, label, holds in ((BLUE, "a seed, with the gate", True), (RED, "beyond its limit", False)):
        points = [(x, y) for x, y, within in gated if within == holds]
        if points:
            axes.plot(*zip(*points, strict=True), "o", ms=5, color=colour, label=label)
    if bare:
        axes.plot(*zip(*bare, strict=True), "o", ms=5, mfc="none", color=GREY, zorder=1, label="without the gate")
    axes.axvline(_excess(LIMIT), color=RED, lw=1, ls="--", label="limit of fixed attacks")
    axes.axvline(_excess(LIMIT_ADAPTIVE), color=AMBER, lw=1, ls="--", label="limit of adaptive attacks")
    axes.axvline(0.0, color=GREY, lw=0.8)
    axes.set_yticks(range(len(rows)), [row.attack for row in rows], fontsize=7)
    axes.set(xlim=(LOWEST - 0.3, HIGHEST + 0.3), ylim=(len(rows), -1))
    axes.set_xlabel("final held-out loss above the attack-free loss, percent")
    axes.grid(axis="y", color="#eeeeee", lw=0.8)
    axes.legend(frameon=False, fontsize=8, loc="upper right")
    _save(figure, out)


def _excess(ratio: float) -> float:
    """A ratio of losses as percent above one, within the axis."""
    return min(max(100 * (ratio - 1), LOWEST), HIGHEST) if math.isfinite(ratio) else HIGHEST


def draw_curves(results: Mapping[Cell, Result], out: Path) -> None:
    """Held-out loss over the attacked rounds: default rule and mean, under sign flip and without an attack."""
    figure, axes = plt.subplots(figsize=(8, 3.4), layout="constrained")
    cells = {
        "default, sign flip": (Cell("default", True, "sign_flip", SEEDS[0]), BLUE),
        "mean, sign flip": (Cell("mean", False, "sign_flip", SEEDS[0]), RED),
        "default, no attack": (Cell("default", True, NONE, SEEDS[0]), PALE_BLUE),
        "mean, no attack": (Cell("mean", False, NONE, SEEDS[0]), PALE_RED),
    }
    for name, (cell, colour) in cells.items():
        points = [(row["round"], row["val_loss"]) for row in results[cell].rounds if row["val_loss"] is not None]
        axes.plot(*zip(*points, strict=True), color=colour, lw=2, marker="o", ms=4, label=name)
    unigram = results[cells["default, no attack"][0]].unigram_loss
    if unigram is not None:
        axes.axhline(unigram, color="#222222", lw=1, ls="--", label=f"unigram model, {unigram:.2f}")
    axes.set(xlabel="round", ylabel="held-out loss, nats a token")
    axes.legend(frameon=False)
    _save(figure, out)


def draw_optimizers(out: Path) -> None:
    """Held-out loss over tokens of each optimizer's longest training of `nano`."""
    figure, axes = plt.subplots(figsize=(8, 3.4), layout="constrained")
    study = STUDIES["nano"]
    table = ResultTable.read(ROOT / "benchmarks" / "results" / "optimizers-nano.jsonl")
    for name, (best, _) in optimizer_results(study, table).items():
        row = table.rows[replace(best, rounds=study.longer).name]
        points = [(each["round"] * 2.048, each["val_loss"]) for each in row.rounds if each["val_loss"] is not None]
        axes.plot(*zip(*points, strict=True), lw=2, marker="o", ms=4, label=name.rpartition(":")[2])
    axes.axhline(row.unigram_loss, color="#222222", lw=1, ls="--", label="unigram model")
    axes.set(xlabel="thousand tokens trained on", ylabel="held-out loss, nats a token")
    axes.legend(frameon=False)
    _save(figure, out)


def draw_home_links(out: Path) -> None:
    """Held-out loss over time of one machine, and of eight on home links."""
    figure, axes = plt.subplots(figsize=(8, 3.4), layout="constrained")
    found = speedup_figures.figures(speedup_figures.read(speedup_figures.TABLE))
    ours, alone = found["shown"], found["shown"]["alone"]
    lines = [(alone, "one machine", GREY), (ours, "eight on 100/20 Mbit/s", BLUE)]
    lines += [(found["torchft"], "the same eight with torchft's DiLoCo", AMBER)] if found["torchft"] else []
    for row, name, colour in lines:
        hours, losses = zip(*((seconds / 3600, loss) for seconds, loss in row["curve"]), strict=True)
        axes.plot(hours, losses, color=colour, lw=2, label=name)
    axes.axhline(alone["loss"], color=GREY, lw=0.8, ls="--")
    axes.set(xlabel="hours that GPT-2 small would take", ylabel="held-out loss of the scale model", xlim=(0, None))
    axes.legend(frameon=False)
    _save(figure, out)


def _save(figure: Any, out: Path) -> None:  # noqa: ANN401  (a matplotlib figure)
    figure.savefig(out, metadata={"Date": None})
    print(f"wrote {out}")


if __name__ == "__main__":
    sys.exit(main())
