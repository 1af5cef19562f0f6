"""Run the validator on the GPU of `busy_device.py`; `home_host.py` starts this.

    python -m benchmarks.home_links.home_host_validator validator FLAGS

The program is the real one. Every call that it runs in a thread lasts at least as long as its CPU time without the
emulator's, plus the time of an A100 for its counted work.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Hashable
from functools import wraps
from pathlib import Path
from typing import Any

from benchmarks.gpus import busy_device
from benchmarks.gpus.paced import pass_audits
from fedgpt2.batch import Batch, BatchLike
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.event_loop import Threads
from fedgpt2.model.state import FlatState
from fedgpt2.system.launch.process import exit_process
from fedgpt2.training import state as versions
from fedgpt2.training.codec import Payload
from fedgpt2.training.codec.base import Packed
from fedgpt2.training.gradient.strategy import Sketcher
from fedgpt2.training.optim.flat import FlatOptimizer
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.evaluation import Evaluation


def timed(function: Callable[..., Any]) -> Callable[..., Any]:
    """Return `function`, taking the time that it would take on an idle machine with an A100."""

    def call(*args: object, **kwargs: object) -> object:
        thread = str(threading.get_ident())
        with busy_device.label(thread):
            busy_device.take_counts(thread)
            began = time.monotonic()
            cpu = time.thread_time()
            result = function(*args, **kwargs)
            counts = busy_device.take_counts(thread)
            on_host = max(0.0, time.thread_time() - cpu - counts["overhead"])
            end = began + on_host + busy_device.seconds_on_a100(counts)
            time.sleep(max(0.0, end - time.monotonic()))
            return result

    return call


def main() -> int:
    """Run the program until it is killed."""
    busy_device.install(time.thread_time)
    run = Threads.run
    Threads.run = lambda self, function, *args, **kwargs: run(self, timed(function), *args, **kwargs)  # type: ignore[method-assign]
    versions._DIGEST_THREADS = 1, 1  # the time of other threads would not be counted
    make_up_values()
    spare_the_emulator()
    pass_audits()
    note_steps()
    return fedgpt2(sys.argv[1:])


def spare_the_emulator() -> None:
    """Count the work of passes, sketches and optimizer steps once for each size."""

    def by_windows(_self: Evaluation, _weights: FlatState, windows: BatchLike, *_stop: object) -> Hashable:
        return Batch.of(windows).tokens.shape

    for name in ("loss_of", "gradient_of"):
        setattr(Evaluation, name, busy_device.counted_once(getattr(Evaluation, name), by_windows))
    for owner, name in ((FlatOptimizer, "prepare"), (Sketcher, "__call__")):
        setattr(owner, name, busy_device.counted_once(getattr(owner, name), lambda *_: None))


def note_steps() -> None:
    """Append the time of each optimizer step to steps.txt."""
    judge = RoundState.begin_judgement

    def noted(self: RoundState, *, overlap: bool) -> None:
        with Path("steps.txt").open("a") as file:
            print(time.monotonic(), file=file)
        judge(self, overlap=overlap)

    RoundState.begin_judgement = noted  # type: ignore[method-assign]


def make_up_values() -> None:
    """Give every body other bytes, and let the first of all weights count the updates, so that digests differ."""

    def after(owner: type, name: str, then: Callable[[Any, Any], None]) -> None:
        method = getattr(owner, name)

        @wraps(method)
        def call(self: object, *args: object, **kwargs: object) -> object:
            then(self, result := method(self, *args, **kwargs))
            return result

        setattr(owner, name, call)

    def count(weights: FlatState) -> None:
        busy_device.set_first_value(weights.flat, busy_device.first_value(weights.flat) + 1)

    def mark(_codec: Packed, body: Payload) -> None:
        body.data[:8] = os.urandom(8)

    after(versions.WeightVersions, "__init__", lambda self, _: busy_device.set_first_value(self._broadcast.flat, 1.0))
    after(versions.WeightVersions, "_add_update", lambda self, _: count(self._broadcast))
    after(Packed, "encode", mark)


if __name__ == "__main__":
    exit_process(main())
