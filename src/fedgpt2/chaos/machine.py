"""`python -m fedgpt2.chaos.machine FILE COMMAND …`: run `fedgpt2 COMMAND …` with a bad clock and a slow disk.

FILE holds three numbers. `fedgpt2 chaos` changes two while the program runs: by how many seconds the clock is ahead,
and how many seconds longer it takes to flush a file to the disk. The third is a miner's least time for an order.
"""

import mmap
import os
import runpy
import sys
import threading
import time
from pathlib import Path
from typing import Any

from fedgpt2.launch.process_group import end_with_parent

__all__ = ["CLOCK", "DISK", "PACE", "disturb", "pace", "shared_numbers"]

CLOCK, DISK, PACE = range(3)  # places of the numbers
_BYTES = 24


def shared_numbers(file: Path) -> "memoryview[float]":
    """Return the numbers in `file` as a writable view, which all processes share; a new file has zeros."""
    with file.open("a+b") as opened:
        opened.truncate(_BYTES)
        return memoryview(mmap.mmap(opened.fileno(), _BYTES)).cast("d")


def disturb(numbers: "memoryview[float]") -> None:
    """Replace the functions of Python by which this package reads the clock and flushes files."""
    true_time, true_nanoseconds, true_fsync = time.time, time.time_ns, os.fsync

    def fsync(descriptor: int) -> None:
        time.sleep(numbers[DISK])
        true_fsync(descriptor)

    for module, name, function in (
        (time, "time", lambda: true_time() + numbers[CLOCK]),
        (time, "time_ns", lambda: true_nanoseconds() + int(1e9 * numbers[CLOCK])),
        (os, "fsync", fsync),
    ):
        setattr(module, name, function)


def pace(seconds: float) -> None:
    """Let each computation of this miner take at least `seconds`, unless it is cancelled."""
    from fedgpt2.miner.core import TrainingCore

    compute = TrainingCore.compute_part

    def paced(*arguments: Any) -> object:  # noqa: ANN401
        end, result = time.monotonic() + seconds, compute(*arguments)
        stop = next(each for each in arguments if isinstance(each, threading.Event))
        stop.wait(end - time.monotonic())
        return result

    setattr(TrainingCore, "compute_part", paced)  # noqa: B010  (mypy refuses to assign to a method)


if __name__ == "__main__":
    end_with_parent()  # torchrun does not end its processes when it is killed
    disturb(shared := shared_numbers(Path(sys.argv.pop(1))))
    if shared[PACE]:
        pace(shared[PACE])
    runpy.run_module("fedgpt2", run_name="__main__")
