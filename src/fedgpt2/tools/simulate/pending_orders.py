"""Hold the orders of one round for simulated miners, and send their answers, one body at a time."""

import asyncio
import threading
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from fedgpt2.errors import PeerError
from fedgpt2.network.link.blobs import Blob
from fedgpt2.protocol.messages import Contribution, Order
from fedgpt2.tools.simulate.memory_link import Answer, seal_unsigned
from fedgpt2.types import Digest, Hotkey, WorkId

Outcome = tuple[Contribution, Blob] | PeerError


class PendingOrder:
    """One miner's order. The link to the miner awaits first the message (`envelope`), then the gradient (`body`)."""

    def __init__(self, order: Order, name: WorkId) -> None:
        loop = asyncio.get_running_loop()
        self.order = order
        self.work_id = name
        self.envelope: asyncio.Future[bytes] = loop.create_future()
        self.body: asyncio.Future[Blob] = loop.create_future()
        self.over = asyncio.Event()  # set when the link no longer awaits the answer

    def send_envelope(self, outcome: Outcome) -> None:
        """Send the envelope, unless the outcome is an error."""
        if not isinstance(outcome, PeerError) and not self.envelope.done():  # done: the order was cancelled
            self.envelope.set_result(seal_unsigned("contribution", outcome[0], Hotkey(self.order.receiver)))

    async def send_body(self, outcome: Outcome) -> None:
        """Send the body or the error; return when the link has received it or given up."""
        if isinstance(outcome, PeerError):
            self.fail(outcome)
        elif not self.body.done():
            self.body.set_result(outcome[1])
        await self.over.wait()
        await asyncio.sleep(0)  # lets the collector count this answer before the next body is sent

    def fail(self, error: BaseException) -> None:
        """Make the link raise `error`."""
        awaited = self.body if self.envelope.done() else self.envelope
        if not awaited.done():
            awaited.set_exception(error)


class RoundOrders:
    """All orders of one round. `halt` is set when no link awaits an answer any more."""

    def __init__(self, blobs: Mapping[Digest, Blob]) -> None:
        """`blobs`: the data that the orders name by digest, such as the weights."""
        self.blobs = blobs
        self.orders: list[PendingOrder] = []
        self.halt = threading.Event()

    @asynccontextmanager
    async def answer(self, order: Order, name: WorkId) -> AsyncIterator[Answer]:
        """Add an order; yields its answer, as `memory_link.MemoryMiner.work` does."""
        pending = PendingOrder(order, name)
        self.orders.append(pending)
        try:
            yield Answer(await pending.envelope, lambda: pending.body)
        finally:
            pending.body.cancel()
            pending.over.set()
            if all(each.over.is_set() for each in self.orders):
                self.halt.set()

    def finished(self, task: asyncio.Task[None]) -> None:
        """If `task`, which computed the answers of the round, has failed, make all links raise its error."""
        if not task.cancelled() and (error := task.exception()) is not None:
            for pending in self.orders:
                pending.fail(error)
