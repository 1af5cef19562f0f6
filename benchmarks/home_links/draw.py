"""Draw docs/home-links.svg from the recorded runs of `speedup.py`: `python -m benchmarks.home_links.draw`."""

from pathlib import Path

import matplotlib as mpl

from benchmarks import ROOT

mpl.use("svg")
import matplotlib.pyplot as plt

from benchmarks.home_links.speedup_figures import TABLE, Baseline, matching, read

BLUE = "#1f4e79"
AMBER = "#c98a1b"
GREY = "#888888"
STYLE = {
    "font.size": 9,
    "svg.hashsalt": "fedgpt2",  # the same data gives the same file
    "svg.fonttype": "none",
    "axes.spines.top": False,
    "axes.spines.right": False,
}


def draw_home_links(out: Path) -> None:
    """Draw the time and the final loss of whole runs, by one machine and by groups on home links."""
    figure, axes = plt.subplots(figsize=(8, 3.4), layout="constrained")
    rows = read(TABLE)
    loop = Baseline.of(matching(rows, group="loop"))
    kinds = [
        (matching(rows, group="loop", lr=loop.runs[0]["lr"]), "one machine in a plain loop", GREY, "o"),
        (matching(rows, group="home"), "eight on 100/20 Mbit/s, the host too", AMBER, "s"),
        (matching(rows, group="sixteen"), "sixteen, the validator on 1 Gbit/s", BLUE, "^"),
    ]
    for runs, name, colour, marker in kinds:
        hours = [row["seconds"] / 3600 for row in runs]
        axes.scatter(hours, [row["loss"] for row in runs], color=colour, marker=marker, label=name)
    axes.axhline(loop.loss, color=GREY, lw=0.8, ls="--")
    axes.set(xlabel="hours that GPT-2 small would take", ylabel="final loss of the scale model", xlim=(0, None))
    axes.legend(frameon=False)
    figure.savefig(out, metadata={"Date": None})


if __name__ == "__main__":
    mpl.rcParams.update(STYLE)
    draw_home_links(ROOT / "docs" / "home-links.svg")
