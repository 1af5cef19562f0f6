"""`python -m fedgpt2.chaos.machine FILE COMMAND …`: run `fedgpt2 COMMAND …` with a bad clock and a slow disk.

FILE holds two numbers, which `fedgpt2 chaos` changes while the program runs: by how many seconds the clock is ahead,
and how many seconds longer it takes to flush a file to the disk.
"""

import mmap
import os
import runpy
import sys
import time
from pathlib import Path

from fedgpt2.launch.process_group import end_with_parent

__all__ = ["CLOCK", "DISK", "disturb", "shared_numbers"]

CLOCK, DISK = 0, 1  # places of the two numbers
_BYTES = 16


def shared_numbers(file: Path) -> "memoryview[float]":
    """Return the two numbers in `file` as a writable view, which all processes share; a new file has zeros."""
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


if __name__ == "__main__":
    end_with_parent()  # torchrun does not end its processes when it is killed
    disturb(shared_numbers(Path(sys.argv.pop(1))))
    runpy.run_module("fedgpt2", run_name="__main__")
