"""Run the validator or a miner on the GPU of `busy_device.py` and a slow clock; `busy_links.py` starts this.

    python -m benchmarks.home_links.busy_links_program CLOCK SPEED validator|miner FLAGS

The programs are the real ones. Every call that they run in a thread lasts, on that clock, as long as its CPU time
without the emulator's, plus the time of an A100 for its counted work. A miner's gradient lasts for its tokens divided
by SPEED.
"""

import os
import sys
import threading
import time
from collections.abc import Callable, Hashable
from functools import wraps
from pathlib import Path
from typing import Any

from tests.gpu import second_device

from benchmarks.gpus import busy_device
from benchmarks.gpus.paced import pass_audits, replace_gradients
from benchmarks.home_links import busy_sparse
from benchmarks.home_links.slow_clock import SlowClock
from fedgpt2.batch import Batch, BatchLike
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.codec import Payload
from fedgpt2.codec.base import Packed
from fedgpt2.event_loop import Threads
from fedgpt2.gradient.sketch import Sketcher
from fedgpt2.gradient.strategy import Exact, Result, check_stop
from fedgpt2.launch.process import exit_process
from fedgpt2.miner import workspace
from fedgpt2.miner.saved_states import RecentStates
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.model.state import FlatState
from fedgpt2.optim.flat import FlatOptimizer
from fedgpt2.state import versions
from fedgpt2.state.replica import Replica, StagedState
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.evaluation import Evaluation


class Pacer:
    """Lets the work of each thread take the time that it would take on an idle machine with an A100."""

    def __init__(self, clock: SlowClock) -> None:
        self._clock = clock
        self._since = threading.local()

    def timed(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return `function`, taking that time."""

        def call(*args: object, **kwargs: object) -> object:
            with busy_device.label(str(threading.get_ident())):
                self.restart()
                result = function(*args, **kwargs)
                time.sleep(self.owed())
                return result

        return call

    def restart(self) -> None:
        """Count the work of this thread from now on."""
        busy_device.take_counts(str(threading.get_ident()))
        self._since.times = self._clock.now(), time.thread_time()

    def owed(self, further: float = 0.0) -> float:
        """Return the real seconds until the work since `restart`, and `further` seconds, would have ended."""
        (began, cpu), counts = self._since.times, busy_device.take_counts(str(threading.get_ident()))
        host = max(0.0, time.thread_time() - cpu - counts["overhead"])
        rest = began + host + busy_device.seconds_on_a100(counts) - self._clock.now()
        return float(max(0.0, rest) + further) * self._clock.factor


def main() -> int:
    """Run the program until it is killed."""
    path, speed, *words = sys.argv[1:]
    pacer = Pacer(SlowClock(Path(path), slowed))
    pin = second_device._pin
    busy_device.install(time.thread_time)
    run = Threads.run
    Threads.run = lambda self, function, *args, **kwargs: run(self, pacer.timed(function), *args, **kwargs)  # type: ignore[method-assign]
    versions._DIGEST_THREADS = 1, 1  # the time of other threads would not be counted
    make_up_values()
    spare_the_emulator()
    if words[0] == "miner":
        second_device._pin = pin  # leaves the memory for residuals untouched, which would be 2 GB
        pace(pacer, float(speed))
    else:
        pass_audits()
        note_steps()
    return fedgpt2(words)


def spare_the_emulator() -> None:
    """Count the work of passes, sketches and optimizer steps once for each size."""

    def by_windows(_self: Evaluation, _weights: FlatState, windows: BatchLike) -> Hashable:
        return Batch.of(windows).tokens.shape

    for name in ("loss_of", "gradient_of"):
        setattr(Evaluation, name, busy_device.counted_once(getattr(Evaluation, name), by_windows))
    for owner, name in ((FlatOptimizer, "prepare"), (Sketcher, "__call__")):
        setattr(owner, name, busy_device.counted_once(getattr(owner, name), lambda *_: None))


def slowed(factor: float) -> None:
    """Lengthen the one wait that does not follow the clock, and matters."""
    workspace._CHECK_DELAY *= factor


def pace(pacer: Pacer, speed: float) -> None:
    """Make a gradient take the time of `speed` tokens a second, and time the miner's further threads."""

    def paced(_self: Exact, _model: GPT2, windows: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        stop.wait(pacer.owed(windows.n_tokens / speed))
        check_stop(stop)
        pacer.restart()
        return Result(1.0, windows.n_tokens)

    replace_gradients(paced)
    Replica.check, RecentStates._keep = pacer.timed(Replica.check), pacer.timed(RecentStates._keep)  # type: ignore[method-assign]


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
    after(StagedState, "decode_into", lambda self, _: count(self._replica._weights) if self.update else None)
    after(Packed, "encode", mark)
    busy_sparse.install()


if __name__ == "__main__":
    exit_process(main())
