"""A clock for tests with short time limits, on a machine that may stand still at any moment.

It runs while the event loop waits, but one turn of the loop counts as at most 10 ms. So a pause of the machine does not
use up a limit of 0.2 s, and a wait for something that never comes still does. It cannot show that a call blocks the
loop; a test of that needs `time.perf_counter`, or a call that ends only if the loop runs.
"""

import selectors
import threading
import time

import pytest

__all__ = ["use_steady_clock"]

_TURN = 0.01  # seconds


def use_steady_clock(patch: pytest.MonkeyPatch) -> None:
    """Replace `time.monotonic`, which asyncio's loops use too, by the clock of this thread's loop. Not for uvloop."""
    real, select, thread = time.monotonic, selectors.DefaultSelector.select, threading.current_thread()
    turn = real(), real()  # when the current turn began: by this clock, and by the real one

    def monotonic() -> float:
        steady, began = turn
        return steady + min(real() - began, _TURN)

    def next_turn(selector: selectors.BaseSelector, timeout: float | None = None) -> list:
        nonlocal turn
        if threading.current_thread() is not thread:
            return select(selector, timeout)
        turn = monotonic(), real()
        return select(selector, _TURN / 2 if timeout is None else min(timeout, _TURN / 2))

    patch.setattr(time, "monotonic", monotonic)
    patch.setattr(selectors.DefaultSelector, "select", next_turn)
