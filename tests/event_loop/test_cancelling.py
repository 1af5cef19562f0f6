"""A task that overlooks its cancellation must not hold up a round or the end of a program."""

import asyncio
from contextlib import suppress

from fedgpt2 import event_loop


async def test_a_task_that_goes_on_after_a_cancellation_is_cancelled_again(monkeypatch):
    monkeypatch.setattr(event_loop, "_CANCEL_SECONDS", 0.01)

    async def stubborn():
        with suppress(asyncio.CancelledError):  # as a TaskGroup does if one of its tasks fails at that moment
            await asyncio.Event().wait()
        await asyncio.Event().wait()

    task = asyncio.create_task(stubborn())
    await asyncio.sleep(0)
    await event_loop.cancel_all([task])
    assert task.cancelled()
