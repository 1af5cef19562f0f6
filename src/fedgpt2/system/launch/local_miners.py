"""Start miners as child processes on this machine, for the demo, the tools and the tests."""

import time
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.system.storage.files import disk_errors

CYCLE = ("wrong_shapes", "nan", "stale", "sign_flip", "scale", "scale_bound")
"""Attacks that a hostile miner sends in turn, by their names in `simulate.attacks.registry`."""
ADMISSIBLE = frozenset({"sign_flip", "scale_bound"})
"""The attacks of `CYCLE` that pass a validator's checks, so that only the aggregation rule limits their effect."""
LOCAL = ("--device", "cpu", "--data.source", "sample")


def start_miner(
    processes: ProcessGroup, folder: Path, number: int, port: int, *flags: str, module: str | None = None
) -> None:
    """Start `fedgpt2 miner`, or `python -m module` with the same flags; wallets and receipts are in `folder`."""
    program = () if module else ("miner",)
    processes.start(f"miner-{number}", module or "fedgpt2", (*program, *miner_flags(folder, number, port), *flags))


def miner_flags(folder: Path, number: int, port: int) -> tuple[str, ...]:
    """Return the flags of `fedgpt2 miner` for a miner whose wallet and receipts are in `folder`."""
    wallet = ("--wallet.path", str(folder / "wallets"), "--wallet.name", "miners", "--wallet.hotkey", f"M{number}")
    return (*LOCAL, *wallet, "--axon.port", str(port), "--run.dir", str(folder / "miners"))


def new_folder(run_dir: str, command: str) -> Path:
    """Create the run directory `run_dir`, by default runs/COMMAND-DATE-TIME. Raises UsageError if it is not empty."""
    folder = path_of("--run.dir", run_dir or time.strftime(f"runs/{command}-%Y%m%d-%H%M%S"))
    with disk_errors(folder):
        if folder.exists() and (not folder.is_dir() or any(folder.iterdir())):
            raise UsageError(f"--run.dir {folder}: not empty; `fedgpt2 {command}` starts in a new folder")
        folder.mkdir(parents=True, exist_ok=True)
    return folder
