"""Thousands of rounds of `tiny` with real processes: do memory, descriptors, threads and times stay the same?

    .venv/bin/python -m tests.federation.soak [--rounds 5000] [--folder FOLDER]

Prints the measured values beside their limits, and exits with 1 if one is over its limit. The first fifth of the rounds
does not count, because programs allocate much of their memory late. Times are CPU times, so that other programs on the
machine change them little. FOLDER, a new one, keeps the run, the logs, and all measurements (samples.json).
"""

import argparse
import json
import os
import shutil
import sys
import tempfile
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import linear_regression, median
from urllib.request import urlopen

from benchmarks.bench.report import commit, hardware

from .federation import Federation, free_port, write_corpus
from .program import start_server

__all__ = ["LIMITS", "soak"]

MINERS = 3  # fewer would not be ranked
_SAMPLE_SECONDS = 0.5  # memory rises and falls within a round and between trims of the heap, so it takes many samples
_FIRST_ROUNDS = 50  # a copy of the run stays at this round, to compare restarts
_RESTARTS = 5
_FLAGS = (  # little work in a round, so that many fit into an hour
    *("--checkpoint.every", 100, "--run.eval_every", 100, "--round.min_miners", MINERS, "--aggregation.gate", "false"),
    *("--data.windows", 1, "--run.score_windows", 1, "--ranking.tokens", 32, "--optimizer.name", "sgd"),
    *("--codec.update", "int4", "--codec.gradient", "int4"),
)
LIMITS = {
    "memory_mb_per_1000_rounds": 1.0,  # growth of the process that grows most
    "peak_memory_ratio": 1.05,  # most memory in the second half, divided by that in the first
    "more_descriptors": 1,  # in the second half than in the first
    "more_threads": 1,
    "round_time_ratio": 1.2,  # CPU time of a round in the second half, divided by that in the first
    "restart_time_ratio": 1.2,  # CPU time of a restart after all rounds, divided by that after 50
    "ledger_bytes_per_miner_and_round": 1024,
}


@dataclass(frozen=True)
class Sample:
    """What a process uses after so many rounds."""

    round: int
    memory: float  # MB, without mapped files
    descriptors: int
    threads: int
    seconds: float  # CPU time so far


def sample(number, pid):
    """Measure a process."""
    folder = Path("/proc", str(pid))
    status = dict(line.split(":", 1) for line in (folder / "status").read_text().splitlines())
    ticks = (folder / "stat").read_text().rpartition(")")[2].split()[11:13]
    seconds = sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK")
    memory = int(status["RssAnon"].split()[0]) / 1024
    return Sample(number, memory, len(list((folder / "fd").iterdir())), int(status["Threads"]), seconds)


def soak(federation, rounds):
    """Run so many rounds; returns the measured values, named as in LIMITS."""
    miners = [federation.miner(f"M{number}") for number in range(MINERS)]
    _validator(federation, miners, _FIRST_ROUNDS).ended()
    shutil.copytree(federation.folder / "run", federation.folder / "short-run")
    samples = _measure(federation, miners, rounds)
    halves = [(each[: len(each) // 2], each[len(each) // 2 :]) for each in samples]
    size = sum(file.stat().st_size for file in (federation.folder / "run").glob("ledger.sqlite*"))
    return {
        "memory_mb_per_1000_rounds": max(map(_growth, samples)),
        "peak_memory_ratio": max(_peak(late) / _peak(early) for early, late in halves),
        "more_descriptors": max(_usual(late, "descriptors") - _usual(early, "descriptors") for early, late in halves),
        "more_threads": max(_usual(late, "threads") - _usual(early, "threads") for early, late in halves),
        "round_time_ratio": max(_round_seconds(late) / _round_seconds(early) for early, late in halves),
        "restart_time_ratio": _restart_ratio(federation, miners),
        "ledger_bytes_per_miner_and_round": size / rounds / MINERS,
    }


def _validator(federation, miners, rounds, run="run"):
    return federation.validator(miners, *_FLAGS, "--dashboard.port", free_port(), rounds=rounds, run=run)


def _measure(federation, miners, rounds):
    """Run up to round `rounds`; returns the samples of each process, without those of the first fifth."""
    validator = _validator(federation, miners, rounds)
    page = validator.wait_for("live page: ").split()[-1].rstrip("/")
    with urlopen(f"{page}/run") as response:  # noqa: S310  (from now on, it keeps all rounds for the page)
        response.read()
    pids, found = [validator.pid, *(miner.pid for miner in miners)], []
    while validator.exit_code(_SAMPLE_SECONDS) is None:
        ((number,),) = federation.ledger("SELECT round FROM entries ORDER BY seq DESC LIMIT 1")
        if rounds // 5 <= number < rounds:
            found.append([sample(number, pid) for pid in pids])
    validator.ended()
    (federation.folder / "samples.json").write_text(json.dumps([[asdict(each) for each in row] for row in found]))
    return list(zip(*found, strict=True))


def _restart_ratio(federation, miners):
    """Restart the run and its short copy in turn, because the machine's speed changes; compares the least times."""
    for miner in miners:
        miner.kill()  # else a part of the next round would count as restart
    turns = [[_restart_seconds(federation, miners, run) for run in ("run", "short-run")] for _ in range(_RESTARTS)]
    long, short = map(min, zip(*turns, strict=True))
    return long / short


def _restart_seconds(federation, miners, run):
    """CPU time until a restarted validator is ready for a round."""
    validator = _validator(federation, miners, 0, run)
    validator.wait_for("looking for miners")
    seconds = sample(0, validator.pid).seconds
    validator.kill()
    return seconds


def _growth(samples):
    return 1000 * linear_regression([each.round for each in samples], [each.memory for each in samples]).slope


def _peak(samples):
    return max(each.memory for each in samples)


def _usual(samples, name):
    return median(getattr(each, name) for each in samples)


def _round_seconds(samples):
    return (samples[-1].seconds - samples[0].seconds) / (samples[-1].round - samples[0].round)


def main():
    """Run, print, judge."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5000)
    parser.add_argument("--folder", type=Path)
    given = parser.parse_args()
    start_server()
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        federation, began = Federation(folder, write_corpus(folder / "corpus.txt")), time.monotonic()
        try:
            found = soak(federation, given.rounds)
        finally:
            federation.close()
    found = {name: {"measured": round(value, 3), "limit": LIMITS[name]} for name, value in found.items()}
    holds = all(each["measured"] <= each["limit"] for each in found.values())
    minutes = round((time.monotonic() - began) / 60, 1)
    about = {"bench": "soak", "commit": commit(), "hardware": hardware(), "rounds": given.rounds, "minutes": minutes}
    print(json.dumps({**about, **found, "holds": holds}, indent=2))  # noqa: T201
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
