"""Check that an attack leaves memory, event loop and other callers within their limits."""

import asyncio
import gc
import threading
from collections.abc import Awaitable, Callable
from statistics import quantiles
from typing import TypeVar

from benchmarks.bench.worker import forget_peak, memory
from fedgpt2.config import Model
from fedgpt2.training.codec import decoded_bytes

from .attacker import thread_clock

__all__ = ["serve_during"]

T = TypeVar("T")
Ask = Callable[[], Awaitable[None]]

BODIES_MB = 2 * decoded_bytes(Model("nano").shape.schema()) / 1e6
_TICK = 0.01  # seconds


async def serve_during(ask: Ask, attack: Awaitable[T], promised: Callable[[float], float]) -> T:
    """Await `attack` against this process, and return its result; send the honest request `ask` again and again.

    The process may take the memory of two gradients of the model `nano`, and its event loop may be late by 0.1 s. The
    95th percentile of the times of `ask` may double, or be a quarter of a second. `promised` is the fixture.
    """
    gc.collect()
    gc.freeze()  # as our programs do at their start: a pass over what earlier tests have imported takes over 0.1 s
    before = [await _seconds(ask) for _ in range(10)]
    forget_peak()
    base, late, during = memory()["resident_mb"], [], []
    attacking, measuring = asyncio.ensure_future(attack), asyncio.create_task(_measure(late))
    while not attacking.done() or len(during) < len(before):
        during.append(await _seconds(ask))
        await asyncio.sleep(_TICK)
    measuring.cancel()
    more, slow, usual = memory()["peak_mb"] - base, _p95(during), _p95(before)
    assert more <= BODIES_MB, f"{more:.0f} MB more"
    assert max(late, default=0.0) <= promised(0.1), f"a timer was {max(late):.2f} s late"
    assert slow <= promised(max(2 * usual, 0.25)), f"requests took {slow:.2f} s, before {usual:.2f} s"
    return await attacking


async def _seconds(ask: Ask) -> float:
    began = _clock()
    await ask()
    return _clock() - began


async def _measure(late: list[float]) -> None:
    """Record by how much a timer of the event loop is late, again and again."""
    while True:
        began = _clock()
        await asyncio.sleep(_TICK)
        late.append(_clock() - began - _TICK)


def _clock() -> float:
    return thread_clock(threading.get_native_id())


def _p95(seconds: list[float]) -> float:
    return quantiles(seconds, n=20)[-1]
