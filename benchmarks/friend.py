"""Let a friend of the same speed join `fedgpt2 train` over a link of 25/5 Mbit/s, and see whether the run gets faster.

    sudo .venv/bin/python benchmarks/friend.py [--alone 40] [--together 150] [-- FLAGS]

Both miners are real processes with one thread each; the friend is in a network namespace, and enters the command that
the run prints. FLAGS go to `train`, which by default trains `nano` on the embedded text. Prints JSON.

It holds if the run then has more tokens a second, divided by the planner's token factor, or both sides say why the
friend gets no orders while the run keeps 90 % of its speed.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from busy import read
from busy_links import done, wait_until
from fedgpt2.bench.report import commit, hardware
from namespaces import namespace

DOWN, UP, KEPT = 25.0, 5.0, 0.9
_WARM = 3  # rounds before the speed is measured
_COMMON = ("--device", "cpu", "--run.threads", "1")


def main() -> int:
    """Measure and print; 0 if it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--alone", type=float, default=40.0, help="seconds before the friend starts")
    parser.add_argument("--together", type=float, default=150.0, help="seconds after that; the last third counts")
    parser.add_argument("flags", nargs="*", default=["--model.preset", "nano", "--data.source", "sample"])
    given = parser.parse_args()
    source = commit()
    with tempfile.TemporaryDirectory() as name:
        try:
            found = measure(Path(name), given)
        finally:
            for log in sorted(Path(name).glob("*/out.txt")):
                print(log.read_text(), file=sys.stderr)
    faster = found["tokens_per_second"]["together"] / found["token_factor"] > found["tokens_per_second"]["alone"]
    kept = found["tokens_per_second"]["together"] >= KEPT * found["tokens_per_second"]["alone"]
    holds = faster or bool(found["validator_says"] and found["friend_says"] and kept)
    print(json.dumps({"commit": source, "hardware": hardware(), **found, "holds": holds}, indent=2))
    return 0 if holds else 1


def measure(folder: Path, given: argparse.Namespace) -> dict[str, Any]:
    """Run both sides in homes of their own."""
    host, friend = folder / "host", folder / "friend"
    records = host / "runs" / "default" / "rounds.jsonl"
    train = ("train", *_COMMON, "--data.share", "--dashboard.port", "0", *given.flags)
    with namespace(DOWN, UP, 0.0) as space, running(host, (), train):
        wait_until(lambda: done(records) >= _WARM)
        alone = speed(records, given.alone)
        (invitation,) = re.findall(r"fedgpt2 join (\S+)", (host / "out.txt").read_text())
        gateway = space.address.partition(":")[0].removesuffix("2") + "1"
        join = ("join", re.sub(r"@[^:]+", f"@{gateway}", invitation), *_COMMON)
        with running(friend, space.inside, join):
            joining = speed(records, given.together * 2 / 3)
            together = speed(records, given.together / 3)
    rows = read(records)
    forecast = rows[-1]["plan"].get("forecast")
    streaming = rows[-1]["plan"].get("streaming")
    return {
        "tokens_per_second": {"alone": alone, "joining": joining, "together": together},
        "token_factor": token_factor(forecast, len(rows[-1]["miners"])) if streaming else 1.0,
        "ways": lines(host, "the run trains by"),
        "validator_says": lines(host, "gets no orders"),
        "friend_says": lines(friend, "has no orders"),
        "admitted": [sum(each["status"] == "admitted" for each in row["miners"]) for row in rows],
        "losses": [[row["round"], round(row["val_loss"], 3)] for row in rows if row["val_loss"] is not None],
    }


def token_factor(forecast: dict[str, Any], miners: int) -> float:
    """Return at least the planner's factor, from its times for equal miners."""
    return float(round(miners * forecast["seconds"] / forecast["alone"], 3))


def speed(records: Path, seconds: float) -> int:
    """Return the tokens a second over the whole rounds of at least so many seconds."""

    def next_round() -> tuple[int, float]:
        before = done(records)
        wait_until(lambda: done(records) > before)
        return done(records), time.monotonic()

    first, began = next_round()
    time.sleep(seconds)
    last, ended = next_round()
    tokens: int = sum(row["tokens"] for row in read(records)[first:last])
    return round(tokens / (ended - began))


def lines(home: Path, words: str) -> list[str]:
    """Return the lines with these words that a side has printed."""
    return [line for line in (home / "out.txt").read_text().splitlines() if words in line]


@contextmanager
def running(home: Path, inside: Sequence[str], words: Sequence[str]) -> Iterator[subprocess.Popen[bytes]]:
    """Run a command of fedgpt2 in `home`, and stop it at the end."""
    home.mkdir(exist_ok=True)
    command, environment = [*inside, sys.executable, "-m", "fedgpt2", *words], os.environ | {"HOME": str(home)}
    with (
        (home / "out.txt").open("a") as out,
        subprocess.Popen(command, cwd=home, env=environment, stdout=out, stderr=out) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


if __name__ == "__main__":
    sys.exit(main())
