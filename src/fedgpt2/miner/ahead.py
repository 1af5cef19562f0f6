"""Compute the first windows of the next order while the answer goes up and the update of the weights comes down.

An order may name these windows (`Order.ahead`). Having answered, the miner computes them part by part, at the weights
that it has. When the next order and its update have arrived, it ends the part that it is in, computes the other windows
at the new weights, and answers with the mean over all. So the miner never waits, and no more windows than necessary
are a round late.

With streaming local steps, an order names all of the next one. A part is then a step on the miner's own weights.

Any other order stops this work at once, and is computed in full.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from fedgpt2.errors import PeerError
from fedgpt2.gradient.log_writer import LogWriter
from fedgpt2.gradient.strategy import check_stop
from fedgpt2.miner.corpus import Windows
from fedgpt2.miner.work import ComputeResult, Trainer
from fedgpt2.model.state import FlatState
from fedgpt2.optim.own_weights import OwnWeights
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.work_log import log_request
from fedgpt2.ways import way_of_order

__all__ = ["HeadStart", "WorkAhead"]

_LOGGER = logging.getLogger(__name__)
_PARTS = 8
_ROUND = 8  # larger parts are multiples of so many windows, the default micro-batch


@dataclass
class HeadStart:
    """The gradient of, or the steps on, the first windows of an order that has not arrived yet."""

    order: Order  # `Order.ahead` of the order before
    weights: FlatState
    buffer: FlatState  # for the gradient of a part
    most: int  # windows to compute; the event loop lowers it while `compute` runs
    log: LogWriter | None = None
    started: bool = False
    own: OwnWeights | None = None  # if the order trains them
    windows: int = 0  # computed so far
    _parts: list[ComputeResult] = field(default_factory=list)
    _sum: FlatState | None = None  # of the windows' gradients

    def compute(self, trainer: Trainer, windows: Windows, stop: threading.Event) -> None:
        """Compute parts of `windows` up to `most`. Blocking. Raises as `Trainer.compute` and `using_device` do."""
        with trainer.using_device():
            while len(part := windows[self.windows : min(self.most, self.windows + self._size(len(windows)))]):
                check_stop(stop)
                result = trainer.compute(self.order, self.weights, part, self.buffer, stop, self.log, self.own)
                if self.own is None:
                    self._sum = self._sum or self.buffer.empty_like()
                    self._sum.flat.add_(self.buffer.flat, alpha=len(part))
                self._parts.append(result)
                self.windows += len(part)

    def _size(self, windows: int) -> int:
        """Return the windows of the next part, for an order of so many."""
        if self.own is not None:
            steps = way_of_order(self.order).order_steps(self.order) - len(self._parts)
            return -(-(windows - self.windows) // max(1, steps))
        size = max(1, windows // _PARTS)
        return size - size % _ROUND if size > _ROUND else size

    def most_of(self, order: Order) -> int:
        """Return how many windows of `order` may be computed before it; a gradient needs one at the new weights."""
        return order.n_windows - (self.own is None)

    def leads_to(self, order: Order) -> bool:
        """Whether `order` is the next one, at weights that are at most one update further."""
        own, needed = self.order, order.needed_state(self.order.parent)
        same = (order.sender, order.run_id, order.round, order.model) == (own.sender, own.run_id, own.round, own.model)
        text = order.assignment.manifest == own.assignment.manifest and order.assignment.slot == own.assignment.slot
        one_update = len(needed) <= 1 and all(ref.base for ref in needed)
        way = way_of_order(order)
        return same and text and one_update and (way.keeps_weights if self.own else way.is_gradient)

    def continue_for(self, order: Order) -> bool:
        """Make this the beginning of `order`; False if it is empty or too long, or its log does not fit."""
        if not 0 < self.windows <= self.most_of(order):
            return False
        request = log_request(order)
        if request is None:
            self.log = None
            return True
        return self.log is not None and self.log.continue_for(request)

    def join(self, rest: ComputeResult, gradient: FlatState, windows: int) -> ComputeResult:
        """Turn `gradient`, the mean over the `rest` of the order, into the mean over all its `windows`."""
        if self._sum is not None:
            gradient.flat.mul_(1 - self.windows / windows).add_(self._sum.flat, alpha=1 / windows)
        parts = [*self._parts, rest]
        tokens = sum(each.tokens for each in parts)
        loss = sum(each.loss * each.tokens for each in parts) / tokens
        return ComputeResult(loss, tokens, sum(each.seconds for each in parts))


class WorkAhead:
    """Runs one `HeadStart` at a time. Call its methods only on the event loop's thread."""

    def __init__(self) -> None:
        self._head: HeadStart | None = None
        self._task: asyncio.Task[None] | None = None

    def start(self, head: HeadStart, reading: Awaitable[Windows], run: Callable[[Windows], Awaitable[None]]) -> None:
        """Call `run`, which runs `head.compute`, when the windows are read. Call `finish` before the next start."""

        async def work() -> None:
            try:
                windows, head.started = await reading, True
                await run(windows)
            except PeerError as error:  # the next order meets the same error, if it lasts, and reports it
                _LOGGER.info("round %d is not computed ahead: %s", head.order.round, error)
                self._head = None if self._head is head else self._head

        self._head, self._task = head, asyncio.create_task(work(), name="ahead")

    def expect(self, order: Order) -> None:
        """Stop the work unless it is for `order`, which has just arrived. It does not wait."""
        if self._head is not None and self._head.leads_to(order):
            self._head.most = min(self._head.most, self._head.most_of(order))
        else:
            self.abandon()

    def abandon(self) -> None:
        """Stop the work, and forget it."""
        self._head = None
        if self._task is not None:
            self._task.cancel()

    async def finish(self, order: Order) -> HeadStart | None:
        """Wait until the device is free; return what was computed of `order`, if anything. Raises DeviceError.

        `order` must have passed `expect`, and its windows must have been checked: then both lists begin alike.
        """
        if self._head is not None and self._head.started:
            self._head.most = 0
        else:
            self.abandon()
        if (task := self._task) is not None:
            await asyncio.wait({task})
            self._task = None
            if not task.cancelled():
                task.result()
        head, self._head = self._head, None
        return head if head is not None and head.continue_for(order) else None
