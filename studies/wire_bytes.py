"""Count the bytes on the network, with all headers, for the trainings in LONG and CHOSEN of fewer_bytes.py.

    sudo PYTHONPATH=benchmarks:studies .venv/bin/python studies/wire_bytes.py

A validator trains with one miner in a network namespace of its own, and the kernel counts the bytes. Needs root.
Trainings with updates run to their end, because orders grow: they name up to 63 earlier updates. With gradients, all
rounds send the same, so ten are counted. To save time, windows have only 4 tokens; gradients and updates keep their
sizes.
"""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

import numpy as np

from fedgpt2.config import Wallet
from fedgpt2.identity.wallet import open_hotkey
from fewer_bytes import CHOSEN, LONG, Trial, Way
from links import COMMON, miner

FEW = 10  # rounds with gradients
LINK = argparse.Namespace(down=10_000.0, up=10_000.0, delay=0.0)  # Mbit/s, ms
FLAGS = (
    *("--model.preset", "nano", "--data.seq_len", "4", "--data.max_pages", "16", "--dashboard.port", "0"),
    *("--aggregation.gate", "false"),  # a skipped step would have no update
    *("--checkpoint.every", "1000", "--run.eval_every", "1000"),
)


def main() -> int:
    """Count and print."""
    print("| way | rounds | MB down, up | times fewer | with the first weights |")
    print("|---" * 5 + "|")
    each = count(LONG[0], FEW) / FEW
    first = np.array([each[0], 0.0])  # the complete weights, which a training with updates sends once
    for baseline, *ways in (LONG, CHOSEN):
        whole = baseline.rounds * each
        print_row(baseline, whole / 1e6, np.ones(2), np.ones(2))
        for way in ways:
            total = count(way, way.rounds)
            print_row(way, (total - first) / 1e6, whole / (total - first), whole / total)
    return 0


def print_row(way: Way, *pairs: np.ndarray) -> None:
    """Print a row of the table; each pair has a value for the way down and one for the way up."""
    print(f"| {way.label} | {way.rounds} |", *(f"{down:.5g}, {up:.5g} |" for down, up in pairs), flush=True)


def count(way: Way, rounds: int) -> np.ndarray:
    """Return the bytes to and from the miner in a training of so many rounds."""
    with tempfile.TemporaryDirectory() as folder, miner(9, Path(folder), LINK) as axon:
        flags = (*Trial(way, -6).validator_flags(), *FLAGS, "--rounds", str(rounds), "--run.dir", f"{folder}/run")
        open_hotkey(Wallet(path=f"{folder}/wallets"), create=True, notice=lambda _line: None)
        command = ("validator", *COMMON, f"{folder}/wallets", *flags, "--axons", axon)
        subprocess.run([sys.executable, "-m", "fedgpt2", *command], check=True, stdout=sys.stderr)
        counters = Path("/sys/class/net/fedgpt2-9/statistics")
        return np.array([int((counters / name).read_text()) for name in ("tx_bytes", "rx_bytes")], float)


if __name__ == "__main__":
    sys.exit(main())
