"""A clock for tests of time limits, which does not depend on the speed or the load of the machine.

Computing takes no time, neither on the event loop nor in its worker threads. When all of them wait, the clock jumps to
the next timer. If a socket or a waiting thread could still end that wait, the clock follows the real one instead, but
leaves out the pauses of the machine. A thread waits for an event or a future; `time.sleep` counts as computing.

It cannot show that a call blocks the loop; a test of that needs a call that ends only if the loop runs. Tests of whole
groups use `tests/world`, whose clock also charges for computing and for links.
"""

import asyncio
import selectors
import threading
import time
from functools import partial

from fedgpt2.event_loop import Threads
from fedgpt2.training.gradient.plugin import Plugin

_TURN_SECONDS = 1e-4  # of each turn of the loop, so that a peer that sends without end still uses up a time limit
_WAIT_SECONDS = 0.01  # the longest real wait, and the most that one counts for


def use_virtual_clock(patch):
    """Replace `time.monotonic`, which asyncio's loops use too, by the clock of this thread's loop. Not for uvloop."""
    clock = _Clock()
    select = selectors.DefaultSelector.select
    start = Threads._start
    run_in_executor = asyncio.BaseEventLoop.run_in_executor
    shut_down = asyncio.BaseEventLoop.shutdown_default_executor
    own_thread = threading.get_ident()

    def select_by_clock(selector, timeout=None):
        if threading.get_ident() != own_thread:
            return select(selector, timeout)
        has_sockets = len(selector.get_map()) > 1  # beside the one that wakes the loop
        return clock.turn(partial(select, selector), timeout, has_sockets)

    def start_watched(threads, function):
        call = _Call(function)
        clock.calls.add(call)

        def finish(deliver):
            deliver()  # wakes the loop, before the clock may jump
            clock.calls.discard(call)

        start(threads, lambda: partial(finish, call()))

    def run_watched(loop, executor, function, *args):
        call = _Call(partial(function, *args))
        clock.calls.add(call)
        future = run_in_executor(loop, executor, call)
        future.add_done_callback(lambda _future: clock.calls.discard(call))
        return future

    def shut_down_patiently(loop, _timeout=None):
        return shut_down(loop)  # it joins the threads in another one, so the clock would jump to its time limit

    patch.setattr(time, "monotonic", lambda: clock.now)
    patch.setattr(selectors.DefaultSelector, "select", select_by_clock)
    patch.setattr(Threads, "_start", start_watched)
    patch.setattr(asyncio.BaseEventLoop, "run_in_executor", run_watched)
    patch.setattr(asyncio.BaseEventLoop, "shutdown_default_executor", shut_down_patiently)
    patch.setattr(threading.Condition, "wait", clock.as_wait(threading.Condition.wait))
    patch.setattr(Plugin, "_transfer", clock.as_wait(Plugin._transfer))  # waits for the plugin's process


class _Call:
    """A blocking call, from the moment at which the loop hands it to a thread."""

    def __init__(self, function):
        self.thread = None
        self._function = function

    def __call__(self):
        self.thread = threading.get_ident()
        return self._function()


class _Clock:
    def __init__(self):
        self.now = time.monotonic()
        self.calls = set()
        self._waiting_threads = set()

    def as_wait(self, function):
        """Return `function`, changed so that time may pass while a thread is in it."""

        def wait(*args, **kwargs):
            self._waiting_threads.add(threading.get_ident())
            try:
                return function(*args, **kwargs)
            finally:
                self._waiting_threads.discard(threading.get_ident())

        return wait

    def turn(self, select, timeout, has_sockets):
        """Return what `select(seconds)` finds ready, and let time pass. `timeout`: until the next timer, or None."""
        calls = self.calls.copy()
        if any(call.thread not in self._waiting_threads for call in calls):
            return select(0 if timeout == 0 else _WAIT_SECONDS)
        if timeout is not None and not (has_sockets or calls):
            seconds = timeout
            ready = select(0)
        else:
            seconds = _WAIT_SECONDS if timeout is None else min(timeout, _WAIT_SECONDS)
            ready = select(seconds)
        self.now += _TURN_SECONDS if ready else max(seconds, _TURN_SECONDS)
        return ready
