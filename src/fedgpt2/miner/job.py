"""Work on one order (a request for a gradient): receive weights, read text, compute the gradient, sign the answer.

Text and gradient are processed in threads, which end early when their stop event is set.

In a duplex round (`Algorithm.patience`), the answer may overtake the update. The job then goes on receiving that
update, and the work ahead (`miner.work_ahead`) applies it.
"""

import asyncio
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial

from msgspec.structs import replace

from fedgpt2.batch import Batch
from fedgpt2.errors import PeerError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.answer_encoding import AnswerEncoder
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.order_inputs import OrderInputs
from fedgpt2.miner.page_cache import OrderPages, PageCache
from fedgpt2.miner.site.answers import Site, SiteCore
from fedgpt2.miner.site.corpus import SiteFiles
from fedgpt2.miner.threads import in_thread, read_error
from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.training_core import HeadStart, TrainingCore
from fedgpt2.miner.work_ahead import OvertakenUpdate, WorkAhead
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.device.memory import trim_heap_if_due
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.network.link.shared_memory.answers import SharedAnswers
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import Accepted, Contribution, Envelope, Failure, Order
from fedgpt2.protocol.public_detail import public_detail
from fedgpt2.protocol.work_log import log_request
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import Digest

ReadWindows = Callable[[Order, threading.Event], Batch]

_MAX_BUDGET = 86400.0  # maximum time for an order, in seconds
_CHECK_SECONDS = 3.0  # limit for `Job.check_text`, which delays 100 Continue; the validator waits 5 s for that
# If an order failed for one of these reasons and is sent again, work on it starts anew.
_RETRYABLE = frozenset({Reason.CANCELLED, Reason.TIMED_OUT, Reason.LATE, Reason.DATA_UNAVAILABLE})
# the fields of an order that decide its answer
_WORK = ("round", "parent", "model", "assignment", "strategy", "answer_codecs", "caps")


@dataclass(frozen=True)
class MinerContext:
    """The parts of a miner that all its jobs use."""

    signer: Signer
    corpus: RecentData | SiteFiles
    trainer: Trainer
    encoder: AnswerEncoder
    downloader: Downloader
    pages: PageCache | None = None  # None: the miner takes no text from validators
    ahead: WorkAhead = field(default_factory=WorkAhead)
    answers: SharedAnswers | None = None  # where `encoder` shares its results; None: it shares none
    sends_details: bool = False  # `--axon.details`
    site: Site | None = None  # with `--data.own`

    def core_for(self, workspace: Workspace) -> TrainingCore:
        """Return what computes the answers to the orders of the run that has this `workspace`."""
        parts = self.trainer, workspace.own, workspace.gradient
        return SiteCore(*parts, self.site) if self.site else TrainingCore(*parts)


@dataclass(frozen=True)
class JobResult:
    """The signed answer to an order: a contribution, with the gradient as a blob, or a failure."""

    envelope: Envelope
    contribution: Contribution | None = None
    blob: Blob | None = None
    failure: PeerError | None = None


class Job:
    """One order while it is worked on, and then its result."""

    def __init__(
        self,
        plan: Plan,
        context: MinerContext,
        workspace: Workspace,
        blobs: tuple[Incoming, ...],
        pages: OrderPages | None,
        before_compute: Callable[[], None],
    ) -> None:
        """Begin to work on an order in the background; `task` gives the result.

        `plan`: the checked order.
        `context`: what all jobs of the miner compute with.
        `workspace`: the buffers of the order's run.
        `blobs`, `pages`: the receivers of what the order needs, as for `OrderInputs`.
        `before_compute`: is called before the gradient buffer is overwritten.
        """
        self.plan = self._first_plan = plan
        self._handed_over: JobResult | None = None  # the answer, signed again for the validator that has taken over
        self.inputs = OrderInputs(blobs, pages, context.downloader)
        self.touched = time.monotonic()  # time of the last request about this order
        self._ordered = time.monotonic()
        self._context = context
        self._workspace = workspace
        self._core = context.core_for(workspace)
        self._before_compute = before_compute
        self._computing = False
        self._text_checked = asyncio.Event()  # set when the manifest has passed its check or the job has ended
        self._limit: asyncio.Timeout | None = None  # of the work, while it goes on
        self._connections: set[asyncio.Transport] = set()  # on which the validator waits for the answer or reads it
        self.task = asyncio.create_task(self._run(), name="job")

    @property
    def result(self) -> JobResult | None:
        """The signed answer or failure; None while the job runs, and if its task was cancelled or has crashed."""
        ended = self.task.done() and not self.task.cancelled() and self.task.exception() is None
        return self._handed_over or (self.task.result() if ended else None)

    @property
    def valid(self) -> bool:
        """Whether this job can serve a repetition of its order.

        It cannot if it was cancelled, ran out of time or lacked data. Any other failure is answered again.
        """
        if self.result is None:
            return not self.task.cancelling()
        return self.result.failure is None or self.result.failure.reason not in _RETRYABLE

    @property
    def computing(self) -> bool:
        """Whether the gradient is being computed."""
        return self._computing and not self.task.done()

    @property
    def last_seen(self) -> float:
        """Time of the validator's last request or byte for this job (monotonic clock); now, while a request is open."""
        if any(not connection.is_closing() for connection in self._connections):
            return time.monotonic()
        return max(self.touched, *(incoming.moved for incoming in self.inputs.blobs))

    def accepted(self) -> Accepted:
        """Return the response to the order, which lists the blobs that the validator must send or complete.

        This also ends the blobs' transfers in progress, as `OrderInputs.restart` does.
        """
        lacks = self.inputs.restart()
        is_open = self.result is None or self.inputs.is_receiving
        return Accepted(work_id=self.plan.work_id, lacks=lacks if is_open else ())

    async def check_text(self) -> None:
        """Wait up to 3 seconds for the check of the order's data set, if its manifest and tokeniser have arrived.

        The server calls it before it accepts weights, which are not needed if that check fails.
        """
        if all(incoming.verified.is_set() for incoming in self.inputs.documents):
            with suppress(TimeoutError):
                await asyncio.wait_for(self._text_checked.wait(), _CHECK_SECONDS)

    @contextmanager
    def used_by(self, transport: asyncio.Transport | None) -> Iterator[None]:
        """Within this context, count the validator as present for as long as the connection is open.

        Raises Refused(cut_off) if the connection is already closed.
        """
        if transport is None:
            raise Refused(Reason.CUT_OFF, "the connection is gone")
        self._connections.add(transport)
        try:
            yield
        finally:
            self._connections.discard(transport)
            self.touched = time.monotonic()

    def answers(self, plan: Plan) -> bool:
        """Whether this job is computing, or has computed, the answer that `plan` asks for.

        It is False while the job still waits to begin computing, and after a failure.
        """
        under_way = self.computing and self.valid if self.result is None else self.result.blob is not None
        same_work = all(getattr(plan.order, name) == getattr(self.plan.order, name) for name in _WORK)
        same_log = log_request(plan.order) in (None, log_request(self._first_plan.order))
        # a successor may have only the complete weights, which take a new job
        gets_weights = all(each.verified.is_set() or each.ref in plan.order.state for each in self.inputs.states)
        return under_way and same_work and same_log and gets_weights

    def hand_over(self, plan: Plan) -> None:
        """Readdress this job's answer to `plan`, by which a validator that has taken over orders the same work.

        This closes the former validator's connections, and restarts the time limit of unfinished work.
        The caller must have made sure that `answers(plan)` is true.
        """
        self.plan = plan
        self.abort_readers()
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(asyncio.get_running_loop().time() + min(plan.order.budget_seconds, _MAX_BUDGET))
        if (result := self.result) is not None and result.contribution is not None and result.blob is not None:
            self._handed_over = self._signed(result.contribution, result.blob)

    def expire(self) -> None:
        """End the work now, as if the order's time were up."""
        if self._limit is not None and not self._limit.expired():
            self._limit.reschedule(0.0)

    def abort_readers(self) -> None:
        """Abort the connections on which the validator waits for this job's answer or reads it."""
        for transport in self._connections:
            transport.abort()

    async def _run(self) -> JobResult:
        """Work on the order within its time limit; a failure becomes a signed answer, too."""
        budget = min(self.plan.order.budget_seconds, _MAX_BUDGET)
        try:
            async with asyncio.timeout(budget) as self._limit:
                return self._signed(*await self._work())
        except TimeoutError:
            budget = min(budget, round(time.monotonic() - self._ordered, 1))
            if self._computing:
                return self._failed(Refused(Reason.LATE, f"not computed within {budget:g} s"))
            return self._failed(Refused(Reason.TIMED_OUT, f"state or text was not here within {budget:g} s"))
        except asyncio.CancelledError:
            return self._failed(Refused(Reason.CANCELLED, "the order was cancelled"))
        except PeerError as error:
            return self._failed(error)
        finally:
            self._limit = None
            if not self.inputs.is_receiving:
                self._context.downloader.cancel()
            self._text_checked.set()

    async def _work(self) -> tuple[Contribution, Blob]:
        """Go through the phases of an order, and return its unsigned answer. Raises PeerError."""
        inputs = self.inputs

        # 1. check the data set, before any weights are sent in vain
        manifest, tokenizer = await inputs.receive_documents()
        check = partial(self._context.corpus.check, tokenizer=tokenizer, offered=bool(inputs.pages))
        if await off_loop(check, self.plan.order, manifest):
            inputs.pages = None  # the miner has the text itself
        self._text_checked.set()

        # 2. read the sequences while the weights arrive
        receiving = inputs.receive_weights()
        read = await self._reader(manifest, tokenizer)
        windows = await in_thread(read, self.plan.order)
        if await self._overtakes(receiving):
            inputs.overtaken = inputs.states[-1]
        else:
            await receiving

        # 3. compute the answer
        self._computing = True
        self._before_compute()
        return await self._answer(windows, read)

    async def _overtakes(self, receiving: asyncio.Task[None]) -> bool:
        """Wait for the order's new weights; return True if the miner should answer before they have arrived.

        It should if it has computed the whole order ahead, lacks only one update, and has waited for
        `Algorithm.patience` seconds since the order came.
        `receiving`: the task that ends when the weights have arrived.
        """
        order = self.plan.order
        patience = algorithm_of_order(order).patience(order)
        if patience is None:
            return False
        await asyncio.wait({receiving}, timeout=min(self._ordered + patience - time.monotonic(), _MAX_BUDGET))
        computed = asyncio.create_task(self._context.ahead.completes(order))
        try:
            await asyncio.wait({receiving, computed}, return_when=asyncio.FIRST_COMPLETED)
        finally:
            computed.cancel()
        if receiving.done() or not computed.result():
            return False
        needed = order.needed_state(self._workspace.replica.held)
        return len(needed) == 1 and needed[0].base is not None

    async def _reader(self, manifest: bytes, tokenizer: memoryview | None) -> ReadWindows:
        """Wait for the pages that the validator sends; return a function that reads the windows of an order."""
        pages = self._context.pages
        received = await pages.receive(self.inputs.pages) if self.inputs.pages and pages else None
        corpus = self._context.corpus  # the reader outlives this job, and must not keep its buffers
        return lambda order, stop: corpus.windows(order, manifest, stop, received, tokenizer=tokenizer)

    async def _answer(self, windows: Batch, read: ReadWindows) -> tuple[Contribution, Blob]:
        """Compute the order's `windows`, as far as they were not done ahead; return the unsigned message and its body.

        If the order announces sequences of the next round, `read` fetches these, and work on them begins.
        """
        done = await self._context.ahead.finish(self.plan.order)
        head = HeadStart.after(self.plan.order)
        if head is None:
            return await in_thread(self._compute, windows, done, computing=True)
        reading = asyncio.create_task(in_thread(read, head.order))
        reading.add_done_callback(read_error)
        with ExitStack() as unless_answered:
            unless_answered.callback(reading.cancel)
            answer = await in_thread(self._compute, windows, done, computing=True)
            unless_answered.pop_all()
        run = partial(in_thread, self._work_ahead, head, computing=True)
        update = None
        if (incoming := self.inputs.overtaken) is not None:
            update = OvertakenUpdate(incoming, run_before=partial(run, incoming), apply=partial(self._apply, incoming))
        self._context.ahead.start(head, reading, partial(run, None), update)
        return answer

    async def _apply(self, update: Incoming) -> None:
        """Add an `update` that arrived after the answer to the miner's copy of the weights.

        Raises Refused(wrong_state) unless the result has the digest that the order names.
        """

        def add(_stop: threading.Event) -> None:
            with self._context.trainer.using_device():
                self._workspace.add_update(update.ref, Digest(self.plan.order.parent))

        async with self._workspace.updating:
            await in_thread(add, computing=True)

    def _compute(self, windows: Batch, done: HeadStart | None, stop: threading.Event) -> tuple[Contribution, Blob]:
        """Compute and encode the answer. Runs in a thread."""
        plan = self.plan
        encoder = self._context.encoder
        held = self.inputs.overtaken.ref.base if self.inputs.overtaken else None
        with self._context.trainer.using_device():
            self._workspace.arrange(algorithm_of_order(plan.order))
            weights = nullcontext(self._workspace.latest) if held else self._weights(stop)
            answer = self._core.answer(plan.order, plan.work_id, weights, windows, encoder, stop, done, held)
        trim_heap_if_due(plan.order.round)
        return answer

    def _work_ahead(self, head: HeadStart, lacking: Incoming | None, windows: Batch, stop: threading.Event) -> None:
        """Compute the announced `windows` of the next order into `head`. Runs in a thread.

        `lacking`: an update of the weights that is still on its way; once it has arrived, no further part is begun.
        """
        weights = self._workspace.latest
        with self._context.trainer.using_device():
            if lacking is None:
                self._core.work_ahead(head, weights, windows, stop)
            else:
                self._core.work_ahead(head, weights, windows, stop, lacking.ref.base, until=lacking.verified.is_set)

    def _weights(self, stop: threading.Event) -> AbstractContextManager[FlatState]:
        """Return a context with the order's weights. Their digest is checked at the latest when it ends.

        The check runs beside the computation only for a gradient on an accelerator. On a CPU it would take cores from
        the gradient, and with local steps wrong weights would stay in the optimizer's state.
        """
        order = self.plan.order
        if not algorithm_of_order(order).is_gradient or self._context.trainer.device.type == "cpu":
            return nullcontext(self._workspace.weights(Digest(order.parent)))
        return self._workspace.checked_beside(Digest(order.parent), stop)

    def _signed(self, contribution: Contribution, blob: Blob) -> JobResult:
        if self.plan is not self._first_plan:
            contribution = replace(contribution, work_id=self.plan.work_id, receiver=self.plan.order.sender)
        return JobResult(self._context.signer.seal("contribution", contribution), contribution, blob)

    def _failed(self, error: PeerError) -> JobResult:
        self.inputs.stop()
        order = self.plan.order
        failure = Failure(
            run_id=order.run_id,
            round=order.round,
            work_id=self.plan.work_id,
            sender=order.receiver,
            receiver=order.sender,
            reason=error.reason.value,
            detail=public_detail(error, in_full=self._context.sends_details),
        )
        error.with_traceback(None)  # it refers to the tensors of the computation
        return JobResult(self._context.signer.seal("failure", failure), failure=error)
