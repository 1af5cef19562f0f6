"""Compare the validator's optimizers by the tokens that they need to reach a loss.

    .venv/bin/python benchmarks/optimizers.py nano [--jobs 2]
    .venv/bin/python benchmarks/optimizers.py larger --text 'text:FOLDER/*.txt'

Each training is one `fedgpt2 simulate` with one honest miner. Of every optimizer, the search trains the neighbours of
the best point (half and twice the learning rate, the next momentum, the other beta2) until no neighbour is better; of
the larger model, only learning rates. The best points are then trained with three seeds, and the best of these also for
more rounds; the default optimizer also for so few rounds that it must only reach AdamW's last loss. Each finished
training is a line of the table, so an interruption loses only the running ones. With all trainings finished it writes
the table of studies/optimizers.md; the exit code is 1 if the default optimizer misses its goal.
"""

import argparse
import os
import signal
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from math import inf
from pathlib import Path
from statistics import fmean

from fedgpt2.config import Optimizer
from fedgpt2.errors import FedGPT2Error
from trials.page import insert
from trials.running import Failed, run
from trials.table import Result, ResultTable

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
PAGE = ROOT / "studies" / "optimizers.md"
SEEDS = (1, 2, 3)
MOMENTA, SQUARES = (0.6, 0.7, 0.8, 0.9, 0.95), (0.95, 0.99)
COMMON = (
    *("--miners", "1", "--data.max_slots", "1", "--aggregation.rule", "mean", "--ranking.rule", "off"),
    *("--run.eval_windows", "64", "--run.score_windows", "2", "--run.threads", "1", "--gradient.precision", "fp32"),
    *("--data.windows", "16", "--optimizer.warmup", "5"),
)


@dataclass(frozen=True)
class Trial:
    """One training."""

    optimizer: str
    power: int  # the learning rate is 2^power and falls to a tenth
    rounds: int
    momentum: float = 0.9
    beta2: float = 0.95
    seed: int = SEEDS[0]

    @property
    def name(self) -> str:
        """Key of its row in the table."""
        settings = f"lr 2^{self.power}, momentum {self.momentum}, beta2 {self.beta2}"
        return f"{self.optimizer}: {settings}; {self.rounds} rounds, seed {self.seed}"

    def flags(self) -> tuple[str, ...]:
        """Flags of `fedgpt2 simulate` that differ between trainings."""
        return (
            *("--optimizer.name", self.optimizer, "--optimizer.lr", str(2.0**self.power)),
            *("--optimizer.momentum", str(self.momentum), "--optimizer.beta2", str(self.beta2)),
            *("--run.seed", str(self.seed)),
            *("--rounds", str(self.rounds), "--run.eval_every", "50"),
        )

    def neighbours(self, *, rates_only: bool) -> Iterator["Trial"]:
        """The points that differ by one step in one setting."""
        yield from (replace(self, power=self.power + step) for step in (-1, 1))
        if rates_only:
            return
        place = MOMENTA.index(self.momentum)
        yield from (replace(self, momentum=each) for each in MOMENTA[max(0, place - 1) : place + 2])
        yield from (replace(self, beta2=each) for each in SQUARES if self.optimizer != "sgd")


@dataclass(frozen=True)
class Study:
    """Which model is trained, from which points the search starts, and the goal."""

    flags: tuple[str, ...]
    starts: tuple[Trial, ...]
    share: float  # of AdamW's tokens, with which the default must reach the same loss
    longer: int = 0  # rounds of a second comparison
    seeded: int = 2  # best points of each search that are trained with every seed
    rates_only: bool = False  # whether the search leaves momentum and beta2 as they are

    @property
    def rounds(self) -> int:
        """Rounds of the search."""
        return self.starts[0].rounds

    @property
    def fewer(self) -> int:
        """Rounds in which the default must reach AdamW's last loss."""
        return round(self.share * self.rounds)

    @property
    def lengths(self) -> tuple[int, ...]:
        """The numbers of rounds that are compared."""
        return self.fewer, self.rounds, *((self.longer,) if self.longer else ())


STUDIES = {
    "nano": Study(
        ("--model.preset", "nano", "--data.source", "sample"),
        (
            Trial("adamw", -7, 60),
            Trial("muon", -5, 60, 0.6),
            Trial("update_rules:NorMuon", -5, 60, 0.6),
            Trial("update_rules:SOAP", -7, 60),
            Trial("sgd", 0, 60),
        ),
        share=0.4,
        longer=300,
    ),
    "larger": Study(
        ("--model.preset", "4x6x192x256"),
        (Trial("adamw", -8, 100), Trial("muon", -6, 60, 0.6, 0.99)),  # the default: only as long as it may take
        share=0.6,
        seeded=1,
        rates_only=True,
    ),
}


def loss(table: ResultTable, trial: Trial) -> float:
    """Final held-out loss; infinite if the training diverged."""
    found = table.rows[trial.name].final_val_loss
    return inf if found is None else found


def mean_loss(table: ResultTable, trial: Trial) -> float:
    """Final held-out loss over all seeds."""
    return fmean(loss(table, each) for each in seeded(trial))


def seeded(trial: Trial) -> list[Trial]:
    """The trial with each seed."""
    return [replace(trial, seed=seed) for seed in SEEDS]


def search(study: Study, table: ResultTable, start: Trial) -> tuple[list[Trial], list[Trial]]:
    """Return the finished points, best first, and those that the search still has to train."""
    points = [start] if start.name in table.rows else []
    while points:
        points.sort(key=lambda trial: loss(table, trial))
        around = set(points[0].neighbours(rates_only=study.rates_only)) - set(points)
        if not (found := [each for each in around if each.name in table.rows]):
            return points, sorted(around, key=lambda trial: trial.name)
        points += found
    return [], [start]


def stages(study: Study, table: ResultTable, start: Trial) -> Iterator[list[Trial]]:
    """Yield the trainings of an optimizer, stage by stage; the next stage depends on the results of the last."""
    points, missing = search(study, table, start)
    yield missing
    yield [each for point in points[: study.seeded] for each in seeded(point)]
    best = chosen(study, table, start)
    yield seeded(replace(best, rounds=study.fewer)) if start.optimizer == Optimizer().name else []
    yield [replace(best, rounds=study.longer)] if study.longer else []


def chosen(study: Study, table: ResultTable, start: Trial) -> Trial:
    """Of the best points of a search, the best one over all seeds."""
    return min(search(study, table, start)[0][: study.seeded], key=lambda trial: mean_loss(table, trial))


def results(study: Study, table: ResultTable) -> dict[str, tuple[Trial, dict[int, float]]]:
    """Each optimizer's chosen point, and its loss by number of rounds."""
    found = {}
    for start in study.starts:
        best = chosen(study, table, start)
        trials = [replace(best, rounds=rounds) for rounds in study.lengths]
        means = {trial.rounds: mean_loss(table, trial) for trial in trials[:2] if trial.name in table.rows}
        found[start.optimizer] = best, means | {trial.rounds: loss(table, trial) for trial in trials[2:]}
    return found


def page(study: Study, table: ResultTable) -> list[str]:
    """The results as a Markdown table."""
    lines = [f"| optimizer | learning rate | momentum | beta2 | {' | '.join(f'{n} rounds' for n in study.lengths)} |"]
    lines.append("|---" * (4 + len(study.lengths)) + "|")
    for name, (best, losses) in results(study, table).items():
        settings = f"{name.rpartition(':')[2]} | 2^{best.power} | {best.momentum} | {best.beta2}"
        cells = (f"{losses[rounds]:.3f}" if rounds in losses else "" for rounds in study.lengths)
        lines.append(f"| {settings} | {' | '.join(cells)} |")
    facts = ((row.date[:10], row.commit, row.hardware) for row in table.rows.values())
    dates, commits, machines = (", ".join(sorted(set(each))) for each in zip(*facts, strict=True))
    return [*lines, "", f"{len(table.rows)} trainings; {dates}; commits {commits}; {machines}."]


def wanted(study: Study, table: ResultTable) -> list[Trial]:
    """The next trainings: those of the earliest stage that an optimizer has not finished."""
    unfinished: dict[int, list[Trial]] = {}
    for start in study.starts:
        for number, stage in enumerate(stages(study, table, start)):
            if missing := [each for each in stage if each.name not in table.rows]:
                unfinished.setdefault(number, []).extend(missing)
                break
    return unfinished[min(unfinished)] if unfinished else []


def main() -> int:
    """Run what the table lacks; 0 if the default optimizer reaches its goal."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", choices=STUDIES)
    parser.add_argument("--text", metavar="SOURCE", help="--data.source of the larger model")
    parser.add_argument("--jobs", type=int, default=2, help="trainings at a time, one thread each")
    arguments = parser.parse_args()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # end the trainings too
    here = (str(ROOT / "studies"), os.environ.get("PYTHONPATH"))  # where they find `update_rules`
    os.environ["PYTHONPATH"] = os.pathsep.join(filter(None, here))
    study = STUDIES[arguments.study]
    table = ResultTable.open(RESULTS / f"optimizers-{arguments.study}.jsonl", (*COMMON, *study.flags))
    source = ("--data.source", arguments.text) if arguments.text else ()
    try:
        while trials := wanted(study, table):
            failed = run(trials, (*COMMON, *study.flags, *source), table, arguments.jobs, report)
            if failed:
                return 1
    except KeyboardInterrupt:
        return 130
    except FedGPT2Error as error:
        print(error, file=sys.stderr)
        return error.exit_code
    markers = (f"<!-- {arguments.study}: written by benchmarks/optimizers.py -->", f"<!-- /{arguments.study} -->")
    PAGE.write_text(insert(PAGE.read_text(), "\n".join(page(study, table)), markers))
    found = results(study, table)
    ours, adamw, last = found[Optimizer().name][1], found["adamw"][1], study.lengths[-1]
    return 0 if ours[study.fewer] <= adamw[study.rounds] and ours.get(last, -inf) <= adamw[last] else 1


def report(_running: Sequence[Trial], ended: Result | Failed | None) -> None:
    """Print a training that ended."""
    if isinstance(ended, Failed):
        print(f"{ended.name}  failed: {ended.error}", flush=True)
    elif ended:
        print(f"{ended.name}  {ended.final_val_loss}  {ended.wall_seconds:.0f} s", flush=True)


if __name__ == "__main__":
    sys.exit(main())
