"""Measure how well the rule `contribution` orders miners that do unequal work, with gradients and with `wan`.

    .venv/bin/python studies/ranking_profiles.py [--jobs 2] [--seeds 3]

Six honest miners train `nano` for 25 rounds. They use 1/6, 2/6, … and all of their text. Kendall's τ compares this
order with that of their ratings: 1 if the orders are equal, 0 on average if the ratings are random. Each finished
training is a line of studies/results/ranking-profiles.jsonl, so an interruption loses only the running ones.
"""

import argparse
import json
import sys
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from itertools import combinations, product
from math import copysign
from multiprocessing import get_context
from pathlib import Path
from statistics import fmean

from torch import Tensor

from fedgpt2.bench.report import commit, hardware
from fedgpt2.cli.parsing import parse
from fedgpt2.config import SimulationConfig
from fedgpt2.model.hardware import prepare
from fedgpt2.simulate.honest_miners import Behaviour, Task
from fedgpt2.simulate.program import simulate

RESULTS = Path(__file__).with_name("results") / "ranking-profiles.jsonl"
MINERS, WINDOWS = 6, 6
PROFILES = ("loopback", "wan")
COMMON = (
    *("--model.preset", "nano", "--miners", str(MINERS), "--rounds", "25", "--data.windows", str(WINDOWS)),
    *("--run.threads", "1", "--run.eval_every", "25", "--run.eval_windows", "32", "--ranking.rule", "contribution"),
)


def main() -> int:
    """Run the missing trainings and print τ for each profile and seed."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", type=int, default=2, help="trainings at a time, one thread each")
    parser.add_argument("--seeds", type=int, default=3)
    arguments = parser.parse_args()
    rows = [json.loads(line) for line in RESULTS.read_text().splitlines()] if RESULTS.exists() else []
    known = {(row["profile"], row["seed"]) for row in rows}
    missing = [one for one in product(PROFILES, range(1, arguments.seeds + 1)) if one not in known]
    with ProcessPoolExecutor(arguments.jobs, mp_context=get_context("spawn")) as pool:
        for done in as_completed([pool.submit(train, *one) for one in missing]):
            rows.append(done.result())
            with RESULTS.open("a") as file:
                file.write(json.dumps(rows[-1]) + "\n")
    for profile in PROFILES:
        found = {row["seed"]: row["tau"] for row in rows if row["profile"] == profile}
        print(f"{profile:9} mean τ {fmean(found.values()):.2f}, by seed {dict(sorted(found.items()))}")
    return 0


def train(profile: str, seed: int) -> dict[str, object]:
    """Train once; returns a row of the results."""
    prepare("cpu", 1)
    flags = (*COMMON, "--codec.profile", profile, "--run.seed", str(seed))
    behaviours = {miner: part(miner + 1) for miner in range(MINERS)}
    result = simulate(parse(SimulationConfig(), flags, prog="simulate"), behaviours=behaviours)
    ratings = [miner.rating or 0.0 for miner in result.miners]
    return {
        "profile": profile,
        "seed": seed,
        "tau": round(tau(ratings), 3),
        "ratings": [round(rating, 2) for rating in ratings],
        "val_loss": result.final_val_loss,
        "commit": commit(),
        "hardware": hardware(),
    }


def part(sixths: int) -> Behaviour:
    """A miner that uses only some sixths of its text."""

    def compute(task: Task) -> Tensor:
        return task.gradient(task.weights, task.windows[: max(1, len(task.windows) * sixths // MINERS)])

    return compute


def tau(ratings: Sequence[float]) -> float:
    """Kendall's τ between the ratings and their positions."""
    return fmean(copysign(1.0, later - earlier) for earlier, later in combinations(ratings, 2))


if __name__ == "__main__":
    sys.exit(main())
