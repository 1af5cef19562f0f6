"""Draw docs/home-links.svg from the recorded runs of `speedup.py`: `python -m benchmarks.home_links.draw`."""

from pathlib import Path

import matplotlib as mpl

from benchmarks import ROOT

mpl.use("svg")
import matplotlib.pyplot as plt

from benchmarks.home_links import speedup_figures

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
    """Draw the validation loss over time of one machine, and of eight on home links."""
    figure, axes = plt.subplots(figsize=(8, 3.4), layout="constrained")
    found = speedup_figures.figures(speedup_figures.read(speedup_figures.TABLE))
    alone = found["alone"]
    lines = [
        (alone, "one machine", GREY),
        (found["home"], "eight on 100/20 Mbit/s, the host too", AMBER),
        (found["eight"], "the same eight, the validator on 1 Gbit/s", BLUE),
    ]
    for row, name, colour in lines:
        hours, losses = zip(*((seconds / 3600, loss) for seconds, loss in row["curve"]), strict=True)
        axes.plot(hours, losses, color=colour, lw=2, label=name)
    axes.axhline(alone["loss"], color=GREY, lw=0.8, ls="--")
    axes.set(xlabel="hours that GPT-2 small would take", ylabel="validation loss of the scale model", xlim=(0, None))
    axes.legend(frameon=False)
    figure.savefig(out, metadata={"Date": None})


if __name__ == "__main__":
    mpl.rcParams.update(STYLE)
    draw_home_links(ROOT / "docs" / "home-links.svg")
