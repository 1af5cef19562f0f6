"""Compute the draft of the next order at the candidate weights of a validator on this machine, before it is signed.

The gradient answers the signed order only if that equals the draft and names the digest of these very weights. Any
other order drops it. `validator.speculation` is the other side.
"""

import asyncio
import threading
from collections.abc import Callable

from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.answer_encoding import ComputeResult
from fedgpt2.miner.threads import in_thread, read_error
from fedgpt2.miner.training_core import TrainingCore
from fedgpt2.network.link.shared_memory.bodies import SharedBody
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.sketch import sign_bits
from fedgpt2.training.weights.replica import Replica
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
