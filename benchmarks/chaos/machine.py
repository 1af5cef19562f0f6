"""`python -m benchmarks.chaos.machine FILE COMMAND …`: run `fedgpt2 COMMAND …` with a bad clock and a slow disk.

FILE holds four numbers, which may change while the program runs: by how many seconds the clock is ahead, how many
seconds longer it takes to flush a file to the disk, and a miner's least seconds for a gradient and for each window.
"""

import mmap
import os
import runpy
import sys
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from fedgpt2.system.launch.child import end_with_parent

CLOCK, DISK, PACE, WINDOW = range(4)  # places of the numbers
_BYTES = 32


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


def pace(numbers: "memoryview[float]") -> None:
    """Let each gradient of this miner take as long as on a slower machine, unless it is cancelled."""
    from fedgpt2.batch import Batch
    from fedgpt2.miner.training_core import TrainingCore
    from fedgpt2.protocol.messages import Order
    from fedgpt2.training.algorithms.interface import Work
    from fedgpt2.training.gradient.strategy import Result, check_stop

    compute_part = TrainingCore.compute_part

    def gradient(work: Work, _model: object, windows: Batch, **more: Any) -> Result:  # noqa: ANN401
        end = time.monotonic() + numbers[PACE]
        result = work.strategy(work.model, windows, **more)
        for _ in range(len(windows)):  # the speed may change meanwhile
            end += numbers[WINDOW]
            work.stop.wait(end - time.monotonic())
        check_stop(work.stop)
        return result

    def paced(core: TrainingCore, compute: Callable[[Order, Work], float], *more: Any) -> object:  # noqa: ANN401
        def slowly(order: Order, work: Work) -> float:
            return compute(order, replace(work, strategy=partial(gradient, work)))

        return compute_part(core, slowly, *more)

    setattr(TrainingCore, "compute_part", paced)  # noqa: B010  (mypy refuses to assign to a method)


if __name__ == "__main__":
    end_with_parent()  # torchrun does not end its processes when it is killed
    disturb(shared := shared_numbers(Path(sys.argv.pop(1))))
    if shared[PACE] or shared[WINDOW]:
        pace(shared)
    runpy.run_module("fedgpt2", run_name="__main__")
