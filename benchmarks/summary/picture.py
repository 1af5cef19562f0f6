"""The README's picture: the real run with a friend, beside the same command alone."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import matplotlib as mpl
from matplotlib.figure import Figure

from benchmarks.home_links.draw import BLUE, GREY, STYLE

__all__ = ["draw"]

_LINES = {"friend": ("with a friend", BLUE), "alone": ("alone", GREY)}


def draw(runs: Mapping[str, Any], out: Path) -> None:
    """Draw tokens and validation loss over time. `runs`: the result of `benchmarks.groups.friend`."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(8, 2.3), layout="constrained")
        left, right = figure.subplots(1, 2)
        for name, (label, colour) in _LINES.items():
            curve = runs[name]["curve"]
            minutes = [point["seconds"] / 60 for point in curve]
            left.plot(minutes, [point["tokens"] / 1000 for point in curve], color=colour, label=label)
            losses = [(point["seconds"] / 60, point["loss"]) for point in curve if point["loss"] is not None]
            right.plot(*zip(*losses, strict=True), color=colour, marker="o", markersize=3)
        left.set(xlabel="minutes", ylabel="thousands of tokens", xlim=(0, None), ylim=(0, None))
        right.set(xlabel="minutes", ylabel="validation loss", xlim=(0, None))
        left.legend(frameon=False)
        figure.savefig(out, metadata={"Date": None})
