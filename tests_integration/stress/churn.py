"""Miners that come and go: 60 hotkeys, at most 5 at a time, share 8 slots over 120 rounds of `tiny`.

    .venv/bin/python -m tests_integration.stress.churn [--hotkeys 60] [--at-once 5] [--rounds 120] [--json] [-- FLAGS]

Real validator and miner processes on loopback. Every few rounds the miner that has been there longest is killed and the
next hotkey starts. It holds if the validator ends by itself with exit code 0, every round assigned text to miners whose
windows are disjoint, and every hotkey had a contribution admitted. Exits 1 otherwise. With `--codec.update int4`, each
miner should receive the complete weights once; an admitted contribution proves that it had the right ones.
"""

import argparse
import json
import os
import signal
import sys
import tempfile
from collections.abc import Sequence
from itertools import combinations
from pathlib import Path
from typing import Any

from benchmarks.bench.report import commit, hardware
from fedgpt2.config import PRESETS
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.local_miners import LOCAL, start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.training.codec import decoded_bytes

SLOTS, LEASE, WINDOWS = 8, 3, 16
LIMIT = 1800.0  # seconds
WHOLE = decoded_bytes(PRESETS["tiny"].schema())  # bytes of the complete weights


def main() -> int:
    """Run, check, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hotkeys", type=int, default=60)
    parser.add_argument("--at-once", type=int, default=5)
    parser.add_argument("--rounds", type=int, default=120)
    parser.add_argument("--json", action="store_true")
    parser.add_argument("flags", nargs="*", metavar="-- FLAGS")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name:
        code = federation(Path(name), arguments.hotkeys, arguments.at_once, arguments.rounds, arguments.flags)
        rounds = committed(Path(name))
    admitted = [miner for each in rounds for miner in each["miners"] if miner["status"] == "admitted"]
    answered = {miner["hotkey"] for miner in admitted}
    overlapping = [each["round"] for each in rounds if overlap(each)]
    holds = code == 0 and len(rounds) == arguments.rounds and not overlapping and len(answered) == arguments.hotkeys
    found = {
        "exit_code": code,
        "rounds": len(rounds),
        "rounds_without_text": sum(not each["miners"] for each in rounds),
        "rounds_with_overlap": len(overlapping),
        "hotkeys_admitted": len(answered),
        "contributions_admitted": len(admitted),
        "with_complete_weights": sum(miner["bytes_down"] > WHOLE for miner in admitted),
        "most_at_once": max(len(each["miners"]) for each in rounds),
        "holds": holds,
    }
    print(json.dumps({"bench": "churn", "commit": commit(), "hardware": hardware(), **found}, indent=2))
    return 0 if holds else 1


def federation(folder: Path, hotkeys: int, at_once: int, rounds: int, more: Sequence[str]) -> int | None:
    """Run the validator to its end, miners coming and going meanwhile; its exit code."""
    ports = free_ports(hotkeys)
    wallet = ("--wallet.path", str(folder / "wallets"), "--wallet.name", "validator", "--run.dir", str(folder))
    slots = ("--data.max_slots", str(SLOTS), "--data.lease", str(LEASE), "--data.windows", str(WINDOWS))
    size = ("--model.preset", "tiny", "--rounds", str(rounds), "--run.eval_every", str(rounds))
    with ProcessGroup(folder / "logs") as processes:
        flags = ("validator", *LOCAL, *wallet, *slots, *size, *more, "--axons", *map(str, ports))
        processes.start("validator", "fedgpt2", flags)
        for number, port in enumerate(ports):
            if (oldest := number - at_once) >= 0:
                log = processes.log(f"miner-{oldest}")
                while len(committed(folder)) < (oldest + 1) * rounds // hotkeys or b"answered" not in log.read_bytes():
                    if processes.wait("validator", 0.1) is not None:
                        break
                os.kill(processes.pid(f"miner-{oldest}"), signal.SIGKILL)
            start_miner(processes, folder, number, port, "--run.threads", "1")
        return processes.wait("validator", LIMIT)


def committed(folder: Path) -> list[dict[str, Any]]:
    """The rounds of the run so far."""
    lines = folder / "rounds.jsonl"
    return [json.loads(line) for line in lines.read_text().splitlines()] if lines.exists() else []


def overlap(row: dict[str, Any]) -> bool:
    """Whether two miners of a round shared a window."""
    orders = row["deal"]["orders"].values()
    texts = [{(buffer, at) for buffer, start, stop in ranges for at in range(start, stop)} for ranges in orders]
    return any(one & other for one, other in combinations(texts, 2))


if __name__ == "__main__":
    sys.exit(main())
