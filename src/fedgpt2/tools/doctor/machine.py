"""Checks that all programs have in common: the device, the hotkey, and the run directory with its disk."""

import contextlib
import tempfile
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import bittensor_core as core
import torch

from fedgpt2.config import Wallet, path_of
from fedgpt2.event_loop import off_loop
from fedgpt2.model.device.selection import prepare
from fedgpt2.protocol.identity.wallet import open_hotkey
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.system.storage.database import open_database
from fedgpt2.system.storage.file_systems import existing, file_system
from fedgpt2.system.storage.files import disk_errors, write_durably, write_parts
from fedgpt2.system.storage.locks import exclusive
from fedgpt2.tools.doctor.report import Report, Severity
from fedgpt2.units import volume

_CHUNK, _CHUNKS = bytes(1 << 20), 64  # what is written to measure the disk
_COMMITS = 5


async def check_device(report: Report, device: str, threads: int) -> torch.device | None:
    """Prepare the device as miner and validator do; return it, or None after an error."""

    async def prepared() -> torch.device:
        return prepare(device, threads)  # on this thread, because the number of threads is a setting of each thread

    def describe(found: torch.device) -> str:
        return f"{found}, {many(torch.get_num_threads(), 'thread')}"

    return await report.check("device", prepared(), describe)


async def check_wallet(report: Report, wallet: Wallet, *, create: bool) -> core.Keypair | None:
    """Open the hotkey as miner and validator do; return it, or None after an error."""
    notices: list[str] = []
    opening = off_loop(open_hotkey, wallet, create=create, notice=notices.append)
    keypair = await report.check("hotkey", opening, lambda key: str(key.ss58_address))
    for notice in notices:
        report.add("hotkey", notice, Severity.NOTE)
    return keypair


@dataclass(frozen=True)
class Disk:
    """What a folder's disk can do."""

    folder: Path
    speed: float  # bytes written per second, until they are safe from a power cut
    commit: float  # seconds to store a small file durably
    locks: bool  # whether a file lock keeps a second program out
    journal: str  # SQLite's journal mode; "wal" lets others read while a program writes


async def check_folder(report: Report, run_dir: str, name: str, in_use: str) -> bool:
    """Check that no other program uses the folder `name` in `--run.dir`, and measure its disk.

    Returns whether the folder can be used. `in_use`: the error message if another program uses it.
    """
    measuring = off_loop(_measure, run_dir, name, in_use)  # it removes its files even if it is interrupted
    disk = await report.check("folder", measuring, _describe, handles_stop=True)
    if disk is None:
        return False
    kind = f"{disk.folder} is on {file_system(disk.folder)}"
    if not disk.locks:
        text = f"{kind} without file locks: start no second program that uses it"
        report.add("folder", text, Severity.NOTE)
    if disk.journal != "wal":
        text = f"{kind}, where a run cannot be read while it is written; use a local disk"
        report.add("folder", text, Severity.NOTE)
    return True


def _describe(disk: Disk) -> str:
    return f"{disk.folder}: writes {volume(disk.speed)}/s, stores a small file in {1000 * disk.commit:.0f} ms"


def _measure(run_dir: str, name: str, in_use: str) -> Disk:
    """Raise RunDirectoryError if another program has locked the folder, or if its disk cannot be written."""
    folder = path_of("--run.dir", run_dir) / name
    if folder.exists():
        with exclusive(folder, in_use):
            pass
    parent = existing(folder)
    with disk_errors(parent), tempfile.TemporaryDirectory(prefix=".doctor-", dir=parent) as created:
        trial = Path(created)
        with exclusive(trial, in_use) as locks:
            speed = len(_CHUNK) * _CHUNKS / _seconds(partial(write_parts, trial / "large", [_CHUNK] * _CHUNKS))
            commits = sorted(_seconds(partial(write_durably, trial / "small", b"0")) for _ in range(_COMMITS))
            with contextlib.closing(open_database(trial / "ledger.sqlite")) as database:
                (journal,) = database.execute("PRAGMA journal_mode").fetchone()
            return Disk(folder, speed, commits[_COMMITS // 2], locks, journal)


def _seconds(work: Callable[[], None]) -> float:
    start = time.perf_counter()
    work()
    return time.perf_counter() - start
