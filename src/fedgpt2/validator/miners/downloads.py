"""Let a newcomer's download of the weights go on while the rounds do.

Cancelling it with each round would lose the connection and all bytes on their way. So its order counts as missed, but
stays open until the miner has the weights. The miner gets its next order after that, and then lacks only some
updates.
"""

import asyncio
from collections.abc import Callable, Collection
from dataclasses import dataclass

from fedgpt2.event_loop import cancel_all
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, Traffic
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.link_speed import Download


@dataclass(frozen=True)
class _Open:
    issued: IssuedOrder
    task: asyncio.Task[OrderResult]
    traffic: Traffic


class Downloads:
    """The orders of past rounds whose miners still receive the weights. Use it only on the event loop's thread."""

    def __init__(self, withdraw: Callable[[IssuedOrder], None]) -> None:
        """`withdraw` tells a miner that it need not compute an order."""
        self._withdraw = withdraw
        self._open: dict[Hotkey, _Open] = {}

    def __contains__(self, hotkey: Hotkey) -> bool:
        """Whether a miner's download goes on."""
        return hotkey in self._open and not self._open[hotkey].task.done()

    def keep(self, issued: IssuedOrder, task: asyncio.Task[OrderResult], traffic: Traffic) -> None:
        """Let the `task` that offers an order go on, until the miner has the weights or the order's time is up."""

        def end() -> None:
            if task.cancel() and traffic.sent:
                self._withdraw(issued)

        traffic.on_sent = end
        timer = asyncio.get_running_loop().call_later(issued.order.budget_seconds - traffic.elapsed(), end)
        task.add_done_callback(lambda _task: timer.cancel())
        self._open[issued.miner.hotkey] = _Open(issued, task, traffic)

    def look(self) -> dict[Hotkey, Download]:
        """Return how far each download is, and forget those that have ended. Raises the error of a broken task."""
        found = {}
        for hotkey, each in list(self._open.items()):
            traffic = each.traffic
            if traffic.away:  # the miner's next order will tell it what it lacks
                each.task.cancel()
            if not each.task.done():
                moved, whole = traffic.transfer()
                found[hotkey] = Download(min(moved, whole), traffic.elapsed(), is_complete=False)
                continue
            del self._open[hotkey]
            if not each.task.cancelled():
                each.task.result()
            if traffic.sent:
                size = traffic.bytes_down + (traffic.bytes_mirrored or 0)
                found[hotkey] = Download(size, traffic.sent - traffic.waited, is_complete=True)
        return found

    async def cancel(self, keep: Collection[Hotkey] = ()) -> None:
        """End the downloads of all miners but those in `keep`."""
        ended = [self._open.pop(hotkey) for hotkey in list(self._open) if hotkey not in keep]
        await cancel_all([each.task for each in ended])
