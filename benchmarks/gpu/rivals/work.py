"""The two things that a rival is asked for: a whole job, and a trial of its speed."""

import math
import sys
import time
import traceback
from itertools import islice
from pathlib import Path
from statistics import fmean

import torch

from benchmarks.gpu.rivals.batches import steps_of, tokens_in
from benchmarks.gpu.rivals.clock import Clock
from benchmarks.gpu.rivals.loop import Loop
from benchmarks.gpu.rivals.order import Order, tell
from benchmarks.gpu.rivals.replay import WARM_UP_PASSES
from benchmarks.gpu.steady import STRETCHES, count_steady

_WARMUP = 0.05  # of the tokens
_LAST_RATE = 0.1  # of the peak
_UNTIMED_STEPS = WARM_UP_PASSES + 1  # before a measurement; the last one captures a graph
_MOST_STEPS = 256


def train(order: Order) -> None:
    """Do the whole job: evaluate, train, evaluate and save."""
    loop = Loop(order)
    tell(loss_before=loop.held_out_loss())
    (layout,) = order.layouts
    clock = Clock(loop.device)
    trained = 0
    for documents in loop.steps(order.steps, layout):
        trained += tokens_in(documents)
        loop.step(documents, layout, order.rate * _schedule(trained / order.planned_tokens))
        clock.tick(tokens_in(documents))
        if len(clock.tokens) == 1:
            clock.wait()
            tell(first_step_at=time.time())

    last = count_steady(clock.tokens)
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
    tell(done=True)


def _warm_up(loop: Loop, layout: str) -> None:
    """Compile; with dynamic shapes, small steps leave room for the others. What fails is tried again in its turn."""
    order = loop.order
    if order.is_static:
        steps = islice(loop.steps([order.steps[0]] * _MOST_STEPS, layout), WARM_UP_PASSES)
    else:  # a batch with a single row is compiled apart, and the timed steps have several
        short = [each for each in loop.documents if len(each.tokens) <= order.small_pass / 3]
        steps = steps_of(short or loop.documents, [order.small_pass] * 4, layout)
    try:
        for documents in steps:
            loop.try_step(documents, layout, rate=0.0)
    except RuntimeError:  # such as a lack of memory while compiling
        traceback.print_exc()


def _measure(loop: Loop, layout: str, size: int) -> dict[str, object]:
    order = loop.order
    if loop.device.type == "cuda":
        torch.cuda.empty_cache()
        torch.cuda.reset_peak_memory_stats()
    steps = loop.steps([size] * _MOST_STEPS, layout)
    for documents in islice(steps, _UNTIMED_STEPS):
        loop.step(documents, layout, order.rate * _LAST_RATE)

    clock = Clock(loop.device)
    end = time.monotonic() + order.timed_seconds
    for documents in steps:
        loop.step(documents, layout, order.rate * _LAST_RATE)
        clock.tick(tokens_in(documents))
        if len(clock.tokens) >= STRETCHES and time.monotonic() > end:
            break
    return _speed(loop, layout, size, clock.steady_rate(len(clock.tokens)))


def _speed(loop: Loop, layout: str, step: int, rate: float) -> dict[str, object]:
    """Return the fields of a `results.Speed`."""
    return {
        "tokens_per_second": rate,
        "step": step,
        "layout": layout,
        "passes": max(1, (round if loop.order.is_static else math.ceil)(step / loop.most_tokens)),
        "stage": _stage(loop.order),
        "replayed": 1.0 if loop.replay else 0.0,
        "recomputes": loop.recomputes,
        "allocated_gb": torch.cuda.max_memory_allocated() / 1e9 if loop.device.type == "cuda" else None,
    }


def _stage(order: Order) -> str:
    if order.is_static:
        return "compiled, static"
    return "compiled, dynamic" if order.rival == "compiled" else "eager"


def _schedule(done: float) -> float:
    """Return the share of the peak rate: it rises, stays level until half of the run is `done`, and then falls."""
    return min(done / _WARMUP, 1.0, _LAST_RATE + (1 - _LAST_RATE) * 2 * max(0.0, 1 - done))
