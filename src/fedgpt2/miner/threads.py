"""Run a miner's blocking work in threads that end early when their stop event is set."""

import asyncio
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import TypeVar

from fedgpt2.event_loop import Threads, off_loop

T = TypeVar("T")

_COMPUTING = Threads("computing")


def read_error(ended: asyncio.Future[T]) -> None:
    """Mark the error of a task that nobody may await as read, or asyncio would log it."""
    if not ended.cancelled():
        ended.exception()


async def in_thread(function: Callable[..., T], *args: object, computing: bool = False) -> T:
    """Run `function(*args, stop)` in a thread and return its result; a cancellation sets the event `stop`.

    `computing`: the function computes a gradient. It then always runs in the same thread, because torch keeps memory
    for each thread. It writes to shared buffers, so a cancelled call returns only when the function has ended, even if
    it is cancelled again. When the program ends, asyncio ends this wait by cancelling `thread`.
    """
    stop = threading.Event()
    run = _COMPUTING.run if computing else off_loop
    thread = asyncio.ensure_future(run(function, *args, stop))
    thread.add_done_callback(read_error)
    try:
        return await asyncio.shield(thread)
    finally:
        stop.set()
        while computing and not thread.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait({thread})
