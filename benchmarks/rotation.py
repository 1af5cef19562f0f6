"""256 simulated miners of `tiny` share 32 slots for 50 rounds, as on a subnet.

    .venv/bin/python benchmarks/rotation.py [--miners 256] [--slots 32] [--rounds 50]

It runs `fedgpt2 simulate` with `--data.trial_share 0.25`, and reads the ledger. It holds if every miner had an answer
admitted, no two miners of a round shared a window of text, every round had a step, and `fedgpt2 ranking --replay`
finds no difference. Exits 1 otherwise.
"""

import argparse
import json
import subprocess
import sys
import tempfile
from contextlib import closing
from pathlib import Path
from typing import Any

from fedgpt2.bench.report import commit, hardware
from fedgpt2.ledger.ledger import Ledger
from fedgpt2.protocol.round_record import RoundRecord

WINDOWS, SEQ_LEN, SEED = 2, 16, 1337


def main() -> int:
    """Run, check, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--miners", type=int, default=256)
    parser.add_argument("--slots", type=int, default=32)
    parser.add_argument("--rounds", type=int, default=50)
    given = parser.parse_args()
    data = {"source": "sample", "max_slots": given.slots, "max_pages": 1, "windows": WINDOWS, "seq_len": SEQ_LEN}
    flags = [word for name, value in data.items() for word in (f"--data.{name}", value)]
    flags += ["--data.trial_share", 0.25, "--model.preset", "tiny", "--run.seed", SEED, "--run.threads", 1]
    flags += ["--miners", given.miners, "--rounds", given.rounds, "--run.eval_every", given.rounds]
    with tempfile.TemporaryDirectory() as folder:
        fedgpt2("simulate", *flags, "--run.dir", folder).check_returncode()
        replayed = fedgpt2("ranking", "--replay", "--run.dir", folder).returncode == 0
        with closing(Ledger(Path(folder) / "ledger.sqlite", reading=True)) as ledger:
            records = list(ledger.records())
    found = summary(records) | {"miners": given.miners, "replayed": replayed}
    whole = found["miners_admitted"] == given.miners and found["steps"] == given.rounds
    found["holds"] = whole and replayed and not found["rounds_with_overlap"]
    print(json.dumps({"bench": "rotation", "commit": commit(), "hardware": hardware(), **found}, indent=2))
    return 0 if found["holds"] else 1


def fedgpt2(*words: object) -> subprocess.CompletedProcess[bytes]:
    """Run a command to its end."""
    return subprocess.run([sys.executable, "-m", "fedgpt2", *map(str, words)], stdout=subprocess.DEVNULL, check=False)


def summary(records: list[RoundRecord]) -> dict[str, Any]:
    """Return what the rounds show."""
    first = {miner.hotkey: each.round for each in reversed(records) for miner in each.miners if miner.admitted}
    return {
        "rounds": len(records),
        "steps": sum(each.applied for each in records),
        "slots": max(len(each.miners) for each in records),
        "miners_admitted": len(first),
        "last_newcomer": max(first.values()),
        "miners_paid": len({miner.hotkey for each in records for miner in each.miners if miner.pay}),
        "rounds_with_overlap": sum(overlap(each) for each in records),
    }


def overlap(record: RoundRecord) -> bool:
    """Whether two miners of a round shared a window."""
    orders = record.deal.orders.values()
    windows = [(buffer, at) for ranges in orders for buffer, start, stop in ranges for at in range(start, stop)]
    return len(set(windows)) < len(windows)


if __name__ == "__main__":
    sys.exit(main())
