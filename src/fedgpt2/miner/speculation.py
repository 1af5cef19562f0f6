"""Work ahead of the next order, in threads that end early when that work is dropped.

The gradient answers the signed order only if that equals the draft and names the digest of these very weights. Any
other order drops it. `validator.speculation` is the other side.
"""

import asyncio
import logging
import threading
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass
from typing import TypeVar

from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.errors import PeerError
from fedgpt2.event_loop import Threads, off_loop
from fedgpt2.miner.core import HeadStart, TrainingCore
from fedgpt2.miner.work import ComputeResult
from fedgpt2.network.link.blobs import Incoming
from fedgpt2.network.link.shared.bodies import SharedBody
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.sketch import sign_bits
from fedgpt2.training.state import Replica
from fedgpt2.types import Digest

ReadWindows = Callable[[Order, threading.Event], Batch]


class Speculation:
    """One draft while it is computed. It overwrites the replica's weights and the core's gradient.

    `task` gives the result, and raises what `TrainingCore` raises; if it is cancelled, it ends with its thread.
    """

    def __init__(
        self, draft: Order, windows: Batch, candidate: SharedBody, core: TrainingCore, replica: Replica
    ) -> None:
        """Begin to compute. Raises PeerError if `candidate` does not hold weights of this model."""
        self._draft = draft
        self._replica = replica
        self._codec = codec.get(candidate.body.codec, "state")
        self._layout = candidate.layout(self._codec, replica.schema)
        self._loaded = threading.Event()
        self._digest = asyncio.create_task(off_loop(self._hash, candidate))
        self.task = asyncio.create_task(in_thread(self._compute, core, candidate, windows, computing=True))
        self.task.add_done_callback(lambda _task: self._loaded.set())
        for task in (self._digest, self.task):
            task.add_done_callback(read_error)

    async def settle(self, order: Order) -> bool:
        """Return whether this computes exactly `order`; if not, it has stopped, and its buffers are free."""
        await asyncio.wait({self._digest})
        failed = self.task.cancelling() or self._digest.exception() or (self.task.done() and self.task.exception())
        if not failed and order == replace(self._draft, parent=self._digest.result(), state=order.state):
            self._replica.held = self._digest.result()  # so the order needs no transfer
            return True
        self.task.cancel()
        await asyncio.wait({self.task})
        return False

    def _compute(
        self, core: TrainingCore, candidate: SharedBody, windows: Batch, stop: threading.Event
    ) -> ComputeResult:
        with core.trainer.using_device():
            candidate.segment.pin(core.trainer.device)
            weights = self._replica.load_candidate(self._codec, self._layout, candidate.data)
            self._loaded.set()
            return core.compute(self._draft, weights, windows, stop)

    def _hash(self, candidate: SharedBody) -> Digest:
        self._loaded.wait()
        return self._replica.hash_candidate(self._codec, self._layout, candidate.data)


def _prepare(read: ReadWindows, draft: Order, stop: threading.Event) -> Batch:
    """Do the host's work that needs no weights, and return the draft's windows."""
    if request := log_request(draft):
        sign_bits(request.seed, draft.round, draft.model.spec().parameters)
    return read(draft, stop)


class Speculations:
    """A miner's latest draft, and the speculation that uses its buffers. Call it only on the event loop's thread."""

    def __init__(self) -> None:
        self._readers: dict[str, ReadWindows] = {}  # only that of the latest order, by its manifest
        self._draft: tuple[Order, asyncio.Task[Batch]] | None = None
        self._running: Speculation | None = None
        self._claimed = False  # whether a job has it

    def read_with(self, order: Order, read: ReadWindows) -> None:
        """Let drafts with the data set of `order` use its reader."""
        self._readers = {order.assignment.manifest: read}

    def expect(self, draft: Order) -> None:
        """Begin to read the text of a checked draft, in place of an earlier one."""
        self._drop_draft()
        if read := self._readers.get(draft.assignment.manifest):
            reading = asyncio.create_task(in_thread(_prepare, read, draft))
            reading.add_done_callback(read_error)
            self._draft = (draft, reading)

    async def draft_after(self, answered: Order) -> tuple[Order, Batch] | None:
        """Return the draft that follows an order, once its text is read; None if there is none. Raises Refused."""
        if self._draft is None:
            return None
        draft, reading = self._draft
        same_run = all(getattr(draft, name) == getattr(answered, name) for name in ("sender", "run_id", "model"))
        stateless = all(algorithm_of_order(each).stateless for each in (answered, draft))
        if not (same_run and stateless and draft.round == answered.round + 1):
            return None
        self._draft = None
        return draft, await reading

    def start(self, draft: Order, windows: Batch, candidate: SharedBody, core: TrainingCore, replica: Replica) -> None:
        """Begin a `Speculation`, unless one waits for its order. No job may be computing."""
        if self._running is None or self._claimed:
            self._running = Speculation(draft, windows, candidate, core, replica)
            self._claimed = False

    async def settle(self, order: Order) -> Speculation | None:
        """Return the speculation that computes `order`, or stop any other. Call it before each job begins."""
        running = self._running
        if running is None:
            return None
        if self._claimed:  # its job has ended, perhaps without waiting for it, and may have changed the gradient
            running.task.cancel()
            await asyncio.wait({running.task})
        elif await running.settle(order):
            self._claimed = True
            return running
        self._running = None
        return None

    def close(self) -> None:
        """Tell all work to stop."""
        self._drop_draft()
        if self._running is not None:
            self._running.task.cancel()

    def _drop_draft(self) -> None:
        if self._draft is not None:
            _, reading = self._draft
            reading.cancel()
            self._draft = None


# --- Run a real miner's work ahead (`miner.core`) in the background, until the next order and its update have arrived.
# The miner then ends the part that it is in. So it never waits, and no more windows than necessary are computed at old
# weights. Any other order stops the work at once.
# In a duplex round, the answer may have left before the update of its own round arrived. The work then begins at the
# weights of the round before, and takes in that update between two parts.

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


# --- Run a miner's blocking work in threads that end early when their stop event is set.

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
