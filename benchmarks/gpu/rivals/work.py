"""The two things that a rival is asked for: a whole job, and a trial of its speed."""

import math
import sys
import time
import traceback
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import torch

from benchmarks.gpu.rivals.batches import steps_of, tokens_in
from benchmarks.gpu.rivals.clock import Clock
from benchmarks.gpu.rivals.loop import Loop
from benchmarks.gpu.rivals.order import Order, tell

_WARMUP = 0.05  # of the tokens
_LAST_RATE = 0.1  # of the peak
_STEADY = 0.2  # the share of a job's steps, at its end, that gives its rate
_UNTIMED_STEPS = 2  # before a measurement
_LEAST_STEPS = 4  # of a measurement
_MOST_STEPS = 256


def train(order: Order) -> None:
    """Do the whole job: evaluate, train, evaluate and save."""
    loop = Loop(order)
    tell(loss_before=loop.held_out_loss())
    (layout,) = order.layouts
    clock = Clock(loop.device)
    trained = 0
    for documents in steps_of(loop.documents, _in_whole_passes(order, order.steps), layout):
        trained += tokens_in(documents)
        loop.step(documents, layout, order.rate * _schedule(trained / order.planned_tokens))
        clock.tick(tokens_in(documents))
        if len(clock.tokens) == 1:
            clock.wait()
            tell(first_step_at=time.time())

    last = math.ceil(_STEADY * len(clock.tokens))
    tell(tokens=trained, speeds=[_speed(loop, layout, round(fmean(clock.tokens[-last:])), clock.steady_rate(last))])
    tell(loss_after=loop.held_out_loss())
    loop.save(Path("export"))


def try_out(order: Order, began: float) -> None:
    """Get ready beside other rivals, wait for a line on standard input, and then time steps on the idle card."""
    loop = Loop(order)
    tell(loss_before=loop.held_out_loss())
    layouts = []
    for layout in order.layouts:
        if not layouts or time.time() - began < order.hurry_after:
            layouts.append(layout)
            _warm_up(loop, layout)
    loop.free_memory()
    tell(ready=True, untried=[layout for layout in order.layouts if layout not in layouts])
    if not sys.stdin.readline():
        return

    speeds = []
    for layout in layouts:
        for size in order.steps:
            speeds.append(_measure(loop, layout, size))
            tell(speeds=speeds)


def _warm_up(loop: Loop, layout: str) -> None:
    """Compile with small steps, which leave room for the others. What fails here is tried again on the idle card."""
    size = loop.order.small_pass
    # a batch with a single row is compiled apart, and the timed steps have several
    short = [each for each in loop.documents if len(each.tokens) <= size / 3]
    try:
        for documents in steps_of(short or loop.documents, [size] * 4, layout):
            loop.try_step(documents, layout, rate=0.0)
    except RuntimeError:  # such as a lack of memory while compiling
        traceback.print_exc()


def _measure(loop: Loop, layout: str, size: int) -> dict[str, object]:
    order = loop.order
    if order.model:
        loop.most_tokens = math.inf
    if loop.device.type == "cuda":
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    steps = steps_of(loop.documents, _in_whole_passes(order, [size] * _MOST_STEPS), layout)
    for _ in range(_UNTIMED_STEPS):
        loop.step(next(steps), layout, order.rate * _LAST_RATE)

    clock = Clock(loop.device)
    end = time.monotonic() + order.timed_seconds
    for documents in steps:
        loop.step(documents, layout, order.rate * _LAST_RATE)
        clock.tick(tokens_in(documents))
        if len(clock.tokens) >= _LEAST_STEPS and time.monotonic() > end:
            break
    return _speed(loop, layout, size, clock.steady_rate(len(clock.tokens)))


def _speed(loop: Loop, layout: str, step: int, rate: float) -> dict[str, object]:
    """Return the fields of a `results.Speed`."""
    return {
        "tokens_per_second": rate,
        "step": step,
        "layout": layout,
        "passes": max(1, math.ceil(step / loop.most_tokens)),
        "recomputes": loop.recomputes,
        "allocated_gb": torch.cuda.max_memory_allocated() / 1e9 if loop.device.type == "cuda" else None,
    }


def _schedule(done: float) -> float:
    """Return the share of the peak rate: it rises, stays level until half of the run is `done`, and then falls."""
    return min(done / _WARMUP, 1.0, _LAST_RATE + (1 - _LAST_RATE) * 2 * max(0.0, 1 - done))


def _in_whole_passes(order: Order, sizes: Sequence[int]) -> list[int]:
    """Round the steps of pretraining, with the same sum: its model is compiled for one shape."""
    if order.model:
        return list(sizes)
    rounded = []
    owed = 0
    for size in sizes:
        owed += size
        if whole := round(owed / order.small_pass) * order.small_pass:
            rounded.append(whole)
            owed -= whole
    return rounded
