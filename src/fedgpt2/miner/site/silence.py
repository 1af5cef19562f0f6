"""Keep a site from responding while it works by the clock. How fast it responds would show when the work has ended."""

import asyncio
import signal
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from queue import Empty, SimpleQueue
from types import FrameType

_SIGNALS = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGUSR1
_LOOK_SECONDS = 0.2  # a signal that reaches another thread does not wake the main one


@contextmanager
def silence(loop: asyncio.AbstractEventLoop) -> Iterator[None]:
    """Halt the `loop` within this context, or until a signal comes. Enter it in another thread than the loop's."""
    is_halted = threading.Event()
    ends: SimpleQueue[None] = SimpleQueue()  # which a signal's handler may use, unlike a lock

    def end_and(handler: Callable[[int, FrameType | None], object], number: int, frame: FrameType | None) -> None:
        ends.put(None)
        handler(number, frame)

    def halt() -> None:
        with ExitStack() as handlers:
            for number in _SIGNALS if threading.current_thread() is threading.main_thread() else ():
                if callable(handler := signal.getsignal(number)):
                    handlers.callback(signal.signal, number, signal.signal(number, partial(end_and, handler)))
            is_halted.set()
            while True:
                with suppress(Empty):
                    return ends.get(timeout=_LOOK_SECONDS)

    loop.call_soon_threadsafe(halt)
    is_halted.wait()
    try:
        yield
    finally:
        ends.put(None)
