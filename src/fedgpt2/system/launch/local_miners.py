"""Start miners and an etcd server as child processes on this machine, for the demo, the tools and the tests."""

import random
import socket
import time
from collections import deque
from itertools import islice
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.system.launch.child import ProcessGroup
from fedgpt2.system.storage.files import disk_errors

CYCLE = ("wrong_shapes", "nan", "stale", "sign_flip", "scale", "scale_bound")
"""Attacks that a hostile miner sends in turn, by their names in `simulate.attacks.registry`."""
ADMISSIBLE = frozenset({"sign_flip", "scale_bound"})
"""The attacks of `CYCLE` that pass a validator's checks, so that only the aggregation rule limits their effect."""
LOCAL = ("--device", "cpu", "--data.source", "sample")
_PORTS = range(10_000, 32_768)  # the system gives higher ones to any program, also while a miner is still starting
_GIVEN: deque[int] = deque(maxlen=64)  # They may still look free: a host's miner listens only once a friend has come.


def free_ports(count: int) -> tuple[int, ...]:
    """Return `count` different ports that are free on loopback, and not among the last 64 that were returned."""
    drawn = random.SystemRandom().sample(_PORTS, 100 + count)
    usable = (port for port in drawn if port not in _GIVEN and is_free(port))
    ports = tuple(islice(usable, count))
    _GIVEN.extend(ports)
    return ports


def is_free(port: int) -> bool:
    """Whether a miner could listen on this port of loopback."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the miner does
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True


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
