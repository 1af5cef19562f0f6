"""Run the validator or a miner on the GPU of `busy_device.py` and a slow clock; `busy_links.py` starts this.

    python benchmarks/busy_links_program.py CLOCK SPEED validator|miner FLAGS

The programs are the real ones. Every call that they run in a thread lasts, on that clock, as long as its CPU time
without the emulator's, plus the time of an A100 for its counted work. A miner's gradient lasts for its tokens divided
by SPEED. The sparse codecs do their work on the host for prepared random values, because this GPU has none.
"""

import os
import sys
import threading
import time
from collections.abc import Callable
from functools import lru_cache, wraps
from pathlib import Path
from typing import Any

import numpy as np
import torch
from tests.gpu import second_device
from torch import Tensor

import busy_device
from fedgpt2.cli.main import main as fedgpt2
from fedgpt2.codec import Payload, deadzone
from fedgpt2.codec.base import Entries, Packed
from fedgpt2.data.tokens import Tokens
from fedgpt2.event_loop import Threads
from fedgpt2.gradient.strategy import Exact, Result, check_stop
from fedgpt2.launch.process import exit_process
from fedgpt2.miner import workspace
from fedgpt2.miner.saved_states import RecentStates
from fedgpt2.model.gpt2 import GPT2
from fedgpt2.model.state import FlatState
from fedgpt2.state import versions
from fedgpt2.state.replica import Replica, StagedState
from fedgpt2.validator.round_state import RoundState
from many_answers_programs import find_traces
from slow_clock import SlowClock

_FILLED = 0.96  # of the bytes that a sparse codec allows
_PREPARED = 1 << 16  # bytes of code that are drawn at random, and then repeated; a Huffman code gains nothing by that
_PASSES = 12  # of a sparse codec over its entries, on the device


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
    if words[0] == "miner":
        second_device._pin = pin  # leaves the memory for residuals untouched, which would be 2 GB
        pace(pacer, float(speed))
    else:
        find_traces()
        note_steps()
    return fedgpt2(words)


def slowed(factor: float) -> None:
    """Lengthen the one wait that does not follow the clock, and matters."""
    workspace._CHECK_DELAY *= factor


def pace(pacer: Pacer, speed: float) -> None:
    """Make a gradient take the time of `speed` tokens a second, and time the miner's further threads."""

    def paced(_self: Exact, _model: GPT2, windows: Tokens, *, out: FlatState, stop: threading.Event) -> Result:
        stop.wait(pacer.owed(windows[:, 1:].size / speed))
        check_stop(stop)
        pacer.restart()
        return Result(1.0, windows[:, 1:].size)

    Exact.__call__ = paced  # type: ignore[method-assign,assignment]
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
    deadzone._fit, deadzone._read = fit, read


@lru_cache(2)
def prepared(size: int, allowed: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return positions and levels whose code has nearly the `allowed` bytes, and random values for a sample."""
    rng, began, part = np.random.default_rng(0), time.thread_time(), -(-allowed // _PREPARED)
    count = allowed // part
    for _ in range(3):
        gaps = rng.geometric(part * count / size, count)
        levels = (rng.geometric(0.85, count) + 128 * rng.integers(2, size=count)).astype(np.uint8)
        _, code = deadzone._code(torch.from_numpy(np.cumsum(gaps)), torch.from_numpy(levels))
        count = int(count * _FILLED * allowed / part / len(code))
    made = np.cumsum(np.tile(gaps, part)), np.tile(levels, part), np.tile(rng.laplace(size=1 << 18), 16).astype("f4")
    second_device._count(overhead=time.thread_time() - began)
    return torch.from_numpy(made[0]), torch.from_numpy(made[1]), torch.from_numpy(made[2])


def fit(values: Tensor, ends: Tensor, units: Tensor, allowed: int) -> tuple[Entries, bytearray]:
    """Do the work of `deadzone._fit` whose first try fits."""
    positions, levels, random = prepared(len(values), allowed)
    torch.aminmax(values)
    sample = random[: len(deadzone._sample(values, ends, units, allowed))]
    deadzone._finest(sample, _FILLED * allowed * len(sample) / len(values))
    for part in values.tensor_split(ends[:-1].tolist()):
        (part.abs() > 1.0).sum().item()  # in place of `nonzero`
    entries = entries_on(values.device, len(positions))
    entries[0].int().cpu()
    gaps, code = deadzone._code(positions, levels)
    segments = ends.numpy().astype("<u4").tobytes() + torch.rand(len(ends)).numpy().tobytes()
    return entries, bytearray(deadzone._COUNTS.pack(len(ends), gaps) + segments + code)


def read(data: memoryview, size: int, device: torch.device) -> Entries:
    """Do the work of `deadzone._read`."""
    (ends, _), (_, gaps) = deadzone._segments(data, size), deadzone._COUNTS.unpack_from(data)
    symbols = deadzone._inflated(data[deadzone._COUNTS.size + deadzone._SEGMENT * len(ends) :])
    return entries_on(device, len(torch.from_numpy(symbols).to(device)) - gaps)


def entries_on(device: torch.device, count: int) -> Entries:
    """Return so many entries, after the device's work on them."""
    positions = torch.empty(count, dtype=torch.int64, device=device)
    for _ in range(_PASSES):
        positions.add_(1)
    return positions, torch.empty(count, device=device)


if __name__ == "__main__":
    exit_process(main())
