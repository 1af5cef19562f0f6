"""Measure how much the loss rises if gradients and updates are sent in fewer bytes, with and without local steps.

    PYTHONPATH=benchmarks .venv/bin/python studies/fewer_bytes.py [--jobs 2] [--only TEXT ...] [--plot FILE]

Each training is one `fedgpt2 simulate` of preset `nano` on the embedded text, with one miner and 1,024 tokens for each
gradient or local step. Each way of sending (WAYS) is trained with three learning rates. Those in CHOSEN are also
trained with three seeds, and once with a larger model, with the learning rate divided by its width. Those in SEVERAL
have four miners, which share the text. Those in LONG take four times as long; they have three seeds, and the rate that
was best in the short trainings with their codec. Each finished training is a line of studies/results/fewer-bytes.jsonl,
so an interruption loses only the running ones.

Prints two tables: the trainings, and how many tokens and bytes each of WAYS needs to bring the training loss below
TARGET. The bytes of a round are those of one gradient and one update, without messages. `--plot` draws the final losses
over the bytes; it needs matplotlib.
"""

import argparse
import signal
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from statistics import fmean

from fedgpt2 import codec
from fedgpt2.config import PRESETS, Model
from fedgpt2.observe.text import many
from fedgpt2.types import ModelShape
from trials.running import Failed, run
from trials.table import Result, ResultTable

TABLE = Path(__file__).with_name("results") / "fewer-bytes.jsonl"
SEEDS, POWERS = (1, 2, 3), (-7, -6, -5)
STEP = 8  # windows of 128 tokens for a gradient or local step
BUDGET = 245_760  # tokens of a training
TARGET, AVERAGED = 6.0, 49_152  # training loss, averaged over the last so many tokens
COMMON = (
    *("--miners", "1", "--data.max_slots", "1", "--aggregation.rule", "mean", "--ranking.rule", "off"),
    *("--model.preset", "nano", "--data.source", "sample", "--run.threads", "1", "--gradient.precision", "fp32"),
    *("--run.eval_every", "1000", "--run.eval_windows", "64", "--run.score_windows", "2"),
    *("--data.max_pages", "16"),  # enough text for 8 local steps
)


@dataclass(frozen=True)
class Way:
    """A way to send gradients and updates; `steps`: local steps per round, or 0 if the miner sends its gradient."""

    steps: int
    gradient: str
    update: str
    tokens: int = BUDGET
    preset: str = "nano"
    miners: int = 1  # together they get as much text as one

    @property
    def rounds(self) -> int:
        """Number of rounds."""
        return self.tokens // (max(1, self.steps) * STEP * self.shape.block_size)

    @property
    def shape(self) -> ModelShape:
        """Size of the model."""
        return Model(self.preset).shape

    @property
    def label(self) -> str:
        """The codec, with the number of local steps."""
        return f"{self.gradient}, {many(self.steps, 'local step')}" if self.steps else self.gradient

    def megabytes(self, rounds: int) -> tuple[float, float]:
        """MB of the gradients, and of the updates or complete weights, of so many rounds."""
        schema = self.shape.schema()
        down = codec.get("fp32", "state") if self.update == "none" else codec.get(self.update, "update")
        sizes = codec.get(self.gradient, "gradient").longest_body(schema), down.longest_body(schema)
        return rounds * sizes[0] / 1e6, rounds * sizes[1] / 1e6


WAYS = (
    Way(0, "fp32", "none"),
    Way(0, "int8", "int8"),
    Way(0, "int4", "int4"),
    Way(1, "top128", "top128"),
    Way(4, "fp32", "none"),
    Way(4, "int4", "int4"),
    Way(4, "top128", "none"),
    Way(4, "fp32", "top128"),
    Way(4, "top128", "top128"),
    Way(6, "top128", "top128"),
    Way(8, "top64", "top64"),
    Way(8, "top32", "top32"),
)
CHOSEN = (WAYS[0], Way(6, "top128", "top128", 3 * BUDGET // 2), Way(14, "top64", "top64", 5 * BUDGET // 2))
LONG = (Way(0, "fp32", "none", 1000 * 1024), Way(9, "top64", "top64", 166 * 9 * 1024))  # 1,000 and 166 rounds
SEVERAL = tuple(Way(6, "top128", update, miners=4) for update in ("none", "top512", "top128"))
LARGER = "6x6x192x128"  # 12 million parameters


@dataclass(frozen=True)
class Trial:
    """One training."""

    way: Way
    power: int  # the learning rate of `nano` is 2^power at first, and falls to a tenth of that
    seed: int = SEEDS[0]

    @property
    def name(self) -> str:
        """Key of its row in the table."""
        way = self.way
        sent = f"{way.steps} steps, {way.gradient} up, {way.update} down"
        name = f"{sent}, {way.tokens} tokens, 2^{self.power}, seed {self.seed}"
        name = name if way.preset == "nano" else f"{way.preset}, {name}"
        return name if way.miners == 1 else f"{way.miners} miners, {name}"

    def flags(self) -> tuple[str, ...]:
        """Flags of `fedgpt2 simulate` that differ between trainings."""
        return ("--miners", str(self.way.miners), *self.validator_flags())

    def validator_flags(self) -> tuple[str, ...]:
        """Those of `flags` that `fedgpt2 validator` has, too."""
        way = self.way
        return (
            *("--data.max_slots", str(way.miners)),
            *("--optimizer.local_steps", str(way.steps)),
            *("--data.windows", str(max(1, way.steps) * STEP // way.miners)),
            *("--codec.gradient", way.gradient, "--codec.update", way.update, "--rounds", str(way.rounds)),
            *("--optimizer.lr", str(2.0**self.power * PRESETS["nano"].n_embd / way.shape.n_embd)),
            *("--optimizer.warmup", str(way.rounds // 20), "--run.seed", str(self.seed)),
            *(() if way.preset == "nano" else ("--model.preset", way.preset)),
        )


def loss(table: ResultTable, trial: Trial) -> float:
    """Final held-out loss; infinite if the training is missing or diverged."""
    found = table.rows.get(trial.name)
    return inf if found is None or found.final_val_loss is None else found.final_val_loss


def best(table: ResultTable, way: Way) -> Trial:
    """The training of seed 1 with the best learning rate."""
    return min((Trial(way, power) for power in POWERS), key=lambda trial: loss(table, trial))


def rounds_to_target(table: ResultTable, way: Way) -> int | None:
    """Rounds until the mean training loss of the last tokens is below TARGET; None if it never is."""
    losses = [each["train_loss"] for each in table.rows[best(table, way).name].rounds]
    averaged = AVERAGED * way.rounds // way.tokens
    ends = range(averaged, len(losses) + 1)
    return next((end for end in ends if fmean(losses[end - averaged : end]) < TARGET), None)


def plan(table: ResultTable) -> Iterator[list[Trial]]:
    """Yield the trainings, stage by stage; the second and third stage depend on the results of the first."""
    yield [Trial(way, power) for way in CHOSEN for power in POWERS]
    yield [replace(best(table, way), seed=seed) for way in CHOSEN for seed in SEEDS]
    yield [replace(found, way=replace(found.way, preset=LARGER)) for found in (best(table, way) for way in CHOSEN)]
    yield [Trial(way, power) for way in WAYS for power in POWERS]
    yield [Trial(way, POWERS[1]) for way in SEVERAL]
    yield [Trial(way, POWERS[1], seed) for seed in SEEDS for way in LONG]


def main() -> int:
    """Run the trainings that the table lacks, and print the table; return 1 if a training failed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=2, help="trainings at a time, one thread each")
    parser.add_argument(
        "--only", nargs="+", default=[""], metavar="TEXT", help="run only those with this in their name"
    )
    parser.add_argument("--plot", type=Path, metavar="FILE", help="draw the loss over the bytes, as SVG")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that SIGTERM ends the trainings too
    table = ResultTable.open(TABLE, COMMON)
    for stage in plan(table):
        wanted = [trial for trial in stage if any(text in trial.name for text in arguments.only)]
        if run(wanted, COMMON, table, arguments.jobs, report):
            return 1
    print("| model | miners | local steps | up | down | tokens | rounds | MB up | MB down | rate | loss |")
    print("|---" * 11 + "|")
    for way in dict.fromkeys((*CHOSEN, *(replace(way, preset=LARGER) for way in CHOSEN), *WAYS, *SEVERAL, *LONG)):
        found = best(table, way)
        losses = [loss(table, replace(found, seed=seed)) for seed in SEEDS]
        mean = fmean(each for each in losses if each < inf) if min(losses) < inf else inf
        sizes = " | ".join(map(rounded, way.megabytes(way.rounds)))
        sent = (way.steps, way.gradient, way.update, f"{way.tokens:,}", way.rounds, sizes)
        row = (way.preset, way.miners, *sent, f"2^{found.power}")
        print("|", " | ".join(map(str, row)), f"| {mean:.3f} ({sum(each < inf for each in losses)} seeds) |")
    complete = [way for way in WAYS if best(table, way).name in table.rows]
    print(f"\n| local steps | up | down | tokens to {TARGET} | MB up | MB down | loss after {BUDGET:,} tokens |")
    print("|---" * 7 + "|")
    for way in complete:
        rounds = rounds_to_target(table, way)
        sizes = " | ".join(map(rounded, way.megabytes(rounds))) if rounds else "- | -"
        tokens = f"{rounds * way.tokens // way.rounds:,}" if rounds else "not reached"
        last = loss(table, best(table, way))
        print(f"| {way.steps} | {way.gradient} | {way.update} | {tokens} | {sizes} | {last:.3f} |")
    if arguments.plot:
        plot(table, complete, arguments.plot)
    return 0


def rounded(size: float) -> str:
    """Format a size with three digits, or as a whole number."""
    return f"{size:,.0f}" if size >= 100 else f"{size:.3g}"


def plot(table: ResultTable, ways: Sequence[Way], out: Path) -> None:
    """Draw the final loss over the bytes, for those ways that send the same in both directions."""
    import matplotlib as mpl

    mpl.use("svg")
    import matplotlib.pyplot as plt

    style = {"font.size": 9, "svg.hashsalt": "fedgpt2", "svg.fonttype": "none"}
    mpl.rcParams.update({**style, "axes.spines.top": False, "axes.spines.right": False})
    figure, axes = plt.subplots(figsize=(8, 4), layout="constrained")
    for local, colour, label in (
        (False, "#b03a2e", "gradients"),
        (True, "#1f4e79", "changes of the weights by local steps"),
    ):
        same = [way for way in ways if way.update == way.gradient or (way.gradient, way.update) == ("fp32", "none")]
        chosen = [way for way in same if bool(way.steps) == local]
        points = [(sum(way.megabytes(way.rounds)), loss(table, best(table, way))) for way in chosen]
        axes.plot(*zip(*points, strict=True), "o", ms=6, color=colour, label=label)
        for way, point in zip(chosen, points, strict=True):
            axes.annotate(way.label, point, xytext=(6, 4), textcoords="offset points", fontsize=8)
    axes.set(xscale="log", xlabel="MB sent and received in the training", ylabel="held-out loss, nats a token")
    axes.grid(color="#eeeeee", lw=0.8)
    axes.set_axisbelow(True)
    axes.legend(frameon=False)
    figure.savefig(out, metadata={"Date": None})
    print(f"wrote {out}")


def report(_running: Sequence[Trial], ended: Result | Failed | None) -> None:
    """Print the final loss, or the error, of a training that ended."""
    if ended:
        outcome = ended.error if isinstance(ended, Failed) else ended.final_val_loss
        print(f"{ended.name}  {outcome}", file=sys.stderr, flush=True)


if __name__ == "__main__":
    sys.exit(main())
