"""Compute the next order in the background (`TrainingCore.work_ahead`), until it and its update have arrived.

The miner then ends the part that it is in. So it never waits, and no more windows than necessary are computed at old
weights. Any other order stops the work at once.

In a duplex round, the answer may have left before the update of its own round arrived. The work then begins at the
weights of the round before, and takes in that update between two parts.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass

from fedgpt2.batch import Batch
from fedgpt2.errors import PeerError
from fedgpt2.miner.training_core import HeadStart
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.protocol.messages import Order

_LOGGER = logging.getLogger(__name__)


@dataclass(frozen=True)
class OvertakenUpdate:
    """An update of the weights that was still on its way when the miner answered the order that named it."""

    incoming: Incoming
    run_before: Callable[[Batch], Awaitable[None]]  # works ahead at the old weights, at most until it has arrived
    apply: Callable[[], Awaitable[None]]  # adds it to the weights, and checks their digest


class WorkAhead:
    """The background task in which a miner computes its next order early. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self._head: HeadStart | None = None
        self._started = False  # whether its windows are read
        self._update: Incoming | None = None  # that the work has yet to apply
        self._task: asyncio.Task[None] | None = None

    def start(
        self,
        head: HeadStart,
        reading: Awaitable[Batch],
        run: Callable[[Batch], Awaitable[None]],
        update: OvertakenUpdate | None = None,
    ) -> None:
        """Begin to compute the next order in the background. Call `finish` before the next start.

        `head`: gets the results.
        `reading`: gives the announced sequences.
        `run`: computes them.
        `update`: of the weights, if it is still on its way; the work then begins without it, and applies it on arrival.
        """

        async def work() -> None:
            try:
                windows = await reading
                self._started = True
                if update is not None:
                    await update.run_before(windows)
                    await update.incoming.verified.wait()
                    await update.apply()
                    self._update = None
                await run(windows)
            except PeerError as error:  # the next order meets the same error, if it lasts, and reports it
                _LOGGER.info("round %d is not computed ahead: %s", head.order.round, error)
                self._head = None if self._head is head else self._head

        self._head = head
        self._started = False
        self._update = update.incoming if update else None
        self._task = asyncio.create_task(work(), name="ahead")

    def expect(self, order: Order) -> None:
        """Limit the work ahead to what the newly arrived `order` can use, or cancel it if it is for another order.

        This does not wait for cancelled work to end.
        """
        if self._head is None or not self._head.expect(order):
            self.abandon()

    def expect_blobs(self, blobs: Collection[Incoming]) -> None:
        """Stop the work if it needs an update that is not among the `blobs` of the order that has just arrived."""
        if self._update is not None and self._update not in blobs:
            self.abandon()

    async def completes(self, order: Order) -> bool:
        """Let the work run to its end; return whether it has computed all of `order`, which has passed `expect`."""
        if self._task is not None:
            await asyncio.wait({self._task})
        head = self._head
        return head is not None and head.early == order.n_windows and head.continue_for(order)

    def abandon(self) -> None:
        """Stop the work, and forget it."""
        self._head = None
        self._update = None
        if self._task is not None:
            self._task.cancel()

    async def finish(self, order: Order) -> HeadStart | None:
        """End the work ahead after its present part; return the head start on `order`, or None if it was dropped.

        The head start may be empty. Call `expect(order)` first, and check the order's sequences. Raises DeviceError.
        """
        if self._head is not None and self._started:
            self._head.most = 0
        else:
            self.abandon()
        if (task := self._task) is not None:
            await asyncio.wait({task})
            self._task = None
            if not task.cancelled():
                task.result()
        head = self._head
        self._head = None
        return head
