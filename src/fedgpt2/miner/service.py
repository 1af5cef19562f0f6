"""Accept and manage a miner's orders; independent of HTTP.

An order is a validator's request for a gradient. A miner works on one order at a time. A newer order of the same run
replaces it. Orders of other runs are refused as `busy`, and keep a place in the queue while they are repeated; `turns`
decides which is next. An answer is kept until the validator's receipt for it arrives, or until a newer order overwrites
the gradient buffer.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from fedgpt2.config import MinerLimits
from fedgpt2.errors import DeviceError, Reason, Refused, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.bases import Bases
from fedgpt2.miner.job import Job, JobResult, MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.orders import Plan, check_order, check_shape, largest_model
from fedgpt2.miner.testimony import Testimonies
from fedgpt2.miner.turns import Run, Turns
from fedgpt2.miner.workspace import Workspace
from fedgpt2.miner.workspaces import Workspaces
from fedgpt2.model.hardware import physical_memory
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.shared.bodies import SharedBody
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import NO_RUN, Accepted, Envelope, Order, Receipt, WorkStatus
from fedgpt2.protocol.tensors import work_id
from fedgpt2.reporting.observe.exclusions import Exclusions
from fedgpt2.reporting.observe.text import Phase, many
from fedgpt2.training.algorithms import all_ways
from fedgpt2.training.gradient.strategy import obeys_masks
from fedgpt2.types import Hotkey, ModelShape, WorkId

__all__ = ["Miner"]

_STOP_SECONDS = 3.0  # longest wait for a cancelled computation; while it still runs, new orders are refused

# Seconds without a request about the current order after which an order of another run may replace it:
_HOLD_SECONDS = 10.0  # for orders of another validator; but never while the current order is being computed
_TURN_SECONDS = 3.0  # for orders of the same validator; even while the current order is being computed

_NO_WEIGHTS_YET = "the state was not there by the deadline"  # as validators put it in a receipt
_WAIT_SECONDS = 5.0  # longest delay of the response to a repeated order that waits; validators allow 10 s
_TICK = 0.05  # seconds between two checks whether its turn has come


class Miner:
    """Handles the requests of authenticated validators. Call its methods only on the event loop's thread."""

    def __init__(
        self,
        context: MinerContext,
        journal: OrderJournal,
        limits: MinerLimits,
        say: Callable[[str], None],
        metrics: MinerMetrics,
        only: ModelShape | None = None,
        device_memory: int | None = None,
        *,
        routine: Callable[[str], None] | None = None,
        waiting: Callable[[str], None] | None = None,
    ) -> None:
        """`say` prints a line for the operator; `only`: the one model size that the miner accepts, None for any.

        `device_memory`: the bytes that it can use on its device, if that is not the host.
        `routine` replaces `say` for the lines about rounds that go as usual.
        `waiting` replaces it for the lines about rounds that go on while the miner downloads the weights.
        """
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()  # error that ends the program
        self.turns = Turns()
        self.testimonies = Testimonies()
        self.last_order: Order | None = None  # that it has begun
        self.shares_memory = False  # whether `shared_server` listens
        self.bases: Bases | None = None  # without them, it takes no orders with adapters
        self.downloader = context.downloader
        self._context = context
        self._journal = journal
        self._limits = limits
        self._only = only
        self._say = say
        self._waiting = waiting or say
        self._exclusions = Exclusions()
        self._routine = routine or say
        self._metrics = metrics
        self._workspaces = Workspaces(limits.header_bytes, context.trainer.device)
        self._memory = physical_memory()
        # what it announces; `check_order` also compares the buffers of a GPU with the host's memory
        self.usable_memory = self._memory if device_memory is None else min(self._memory, device_memory)
        self._current: Job | None = None
        self._previous: Job | None = None  # the job before, if its answer is still in the buffer and no receipt came
        self._turn_ended = asyncio.Event()
        self._accepting = asyncio.Lock()
        self._closing = False

    @property
    def hotkey(self) -> Hotkey:
        """The miner's hotkey."""
        return self._context.signer.hotkey

    @property
    def largest_model(self) -> int:
        """Number of parameters of the largest model that the miner accepts."""
        return largest_model(self._limits, self._memory, self._only)

    @property
    def strategies(self) -> tuple[str, ...]:
        """What orders may ask for."""
        has_state = self._context.trainer.local is not None
        usable = (way for way in all_ways() if has_state or not way.takes_steps)
        return tuple(dict.fromkeys(way.strategy for way in usable))

    @property
    def writes_log(self) -> bool:
        """Whether the miner offers a work log."""
        return self._context.trainer.writes_log

    @property
    def takes_masks(self) -> bool:
        """Whether the miner's strategy obeys loss masks and document boundaries."""
        return obeys_masks(self._context.trainer.strategy)

    @property
    def takes_pages(self) -> bool:
        """Whether validators may send the miner its text."""
        return self._context.pages is not None and self._context.pages.most_bytes > 0

    @property
    def message_bytes(self) -> int:
        """Size of the largest message that the miner accepts."""
        return self._limits.message_bytes

    def phase(self) -> Phase | None:
        """What the miner does for the current order, as text and progress; None if it has nothing to do."""
        job = self._current
        if job is None or job.task.done():
            return self.bases.phase() if self.bases else None
        done, whole = sum(each.have for each in job.blobs), sum(each.ref.length for each in job.blobs)
        name = f"round {job.plan.order.round}"
        return Phase(f"{name}: receiving the weights", done, whole) if done < whole else Phase(f"{name}: computing")

    def check_model(self, shape: ModelShape, validator: str) -> None:
        """Raise Refused unless a model that comes without an order is within the limits that orders must keep."""
        check_shape(shape, self._limits, self._only)
        if shape.spec().parameters > self.largest_model:
            raise Refused(Reason.UNSUPPORTED_MODEL, "the model does not fit into the miner's memory")
        if shape.lora and not (self.bases and self.bases.has_accepted(validator, shape)):
            raise Refused(Reason.UNSUPPORTED_MODEL, "the miner has not loaded the adapter's base model")

    def fail(self, error: BaseException) -> None:
        """End the program with this error."""
        if not self.failed.done():
            self.failed.set_exception(error)

    async def take(self, envelope: Envelope, caller: Hotkey, connection: asyncio.Transport | None = None) -> Accepted:
        """Check an order and start to work on it, unless it is in progress or done. Raises Refused or ProtocolError.

        If it is another run's turn, the order is refused at once. If it comes again, it waits for some seconds, unless
        its `connection` is closed.
        """
        order, name = open_envelope(envelope, "order", Order, signer=caller), work_id(envelope.payload)
        plan = self._checked(order, name)
        self.testimonies.ordered(envelope, order)
        end = time.monotonic() + (_WAIT_SECONDS if self.turns.waits(_run(order), time.monotonic()) else 0.0)
        while (job := await self._job_for(plan)) is None:
            await self._wait_for_turn(order, end, connection)
        job.touched = time.monotonic()
        if order.pages:
            await job.check_text()  # a miner that has the text itself lacks no pages
        return job.accepted()

    async def wait(self, work: str, caller: Hotkey, seconds: float, connection: asyncio.Transport | None) -> WorkStatus:
        """Return the answer to order `work`, or "pending" after `seconds`. Raises Refused(unknown_work | cut_off)."""
        job = self._job(work, caller)
        with job.used_by(connection):
            ends = {job.task} if job.downloaded.done() else {job.task, job.downloaded}
            await asyncio.wait(ends, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        if job.result is None:
            return WorkStatus(state="pending")
        if job.result.blob is None:
            self._check_open()  # a job cancelled by the shutdown must not be reported as a failed order
        return WorkStatus(state="done", answer=job.result.envelope)

    async def cancel(self, work: str, caller: Hotkey) -> None:
        """Cancel an order and forget it. Raises Refused(unknown_work)."""
        await self._drop(self._job(work, caller))

    async def check_text(self, caller: Hotkey) -> None:
        """If the text's manifest has arrived, wait for its check. If it is wrong, `incoming` refuses the weights."""
        for job in self._jobs(caller):
            await job.check_text()

    def incoming(self, digest: str, caller: Hotkey) -> Incoming:
        """Return the `Incoming` that receives the blob `digest` (manifest, page or weights) of the current order.

        Raises Refused(unknown_blob), or, if the order has already failed, Refused with the reason of that failure.
        """
        for job in self._jobs(caller):
            for incoming in job.blobs:
                if job is self._current and incoming.ref.digest == digest:
                    job.touched = time.monotonic()
                    if job.result is not None and job.result.failure is not None:
                        raise Refused(job.result.failure.reason, job.result.failure.detail)
                    return incoming
        raise Refused(Reason.UNKNOWN_BLOB, f"no current order names {digest}")

    def answered(self, digest: str, caller: Hotkey) -> tuple[Job, Blob]:
        """Return the job whose answer is the blob `digest`, and this blob. Raises Refused(unknown_blob)."""
        for job in self._jobs(caller):
            if job.result is not None and job.result.blob is not None and job.result.blob.ref.digest == digest:
                return job, job.result.blob
        raise Refused(Reason.UNKNOWN_BLOB, f"no stored answer names {digest}")

    def answer_sent(self, job: Job) -> None:
        """Note that the validator has the whole answer of `job`. It counts only once the miner has the update, too."""
        job.when_received(partial(self.end_turn, job))
        job.when_received(partial(self.testimonies.sent, job.plan.work_id))

    def expect_draft(self, draft: Order, caller: Hotkey) -> None:
        """Check the draft of an order like an order, and read its text. Raises Refused or ProtocolError."""
        if draft.sender != caller:
            raise Refused(Reason.UNKNOWN_CALLER, "the draft is another validator's")
        self._checked(draft, WorkId(""))
        self._context.speculations.expect(draft)

    async def speculate(self, candidate: SharedBody, caller: Hotkey) -> None:
        """Begin the draft at these weights, unless another order has come meanwhile. Raises PeerError."""
        job = self._current
        if job is None or job.plan.order.sender != caller:
            return
        drafted = await self._context.speculations.draft_after(job.plan.order)
        if drafted is None:
            return
        await asyncio.wait({job.task})  # it may still be hashing its answer
        async with self._accepting:
            if job is self._current and not self._closing:
                job.speculate(*drafted, candidate)

    def end_turn(self, job: Job) -> None:
        """Let the next order begin, if `job` has the turn. Call it when the job's answer has been sent."""
        if job is self._current:
            self.turns.end(time.monotonic())
            self._turn_ended.set()

    async def receive_receipt(self, envelope: Envelope, caller: Hotkey) -> None:
        """Store a validator's receipt (the result of an order) and drop the job. Raises Refused or ProtocolError."""
        receipt = open_envelope(envelope, "receipt", Receipt, signer=caller)
        if receipt.receiver != self.hotkey:
            raise Refused(Reason.WRONG_RECEIVER, f"the receipt is for {receipt.receiver[:60]}")
        if receipt.run_id == NO_RUN:
            say = self._say if self._exclusions.is_news(caller, receipt.detail or "") else self._routine
            say(printable(f"validator {caller[:12]} has no orders for this miner: {receipt.detail}"))
            return
        if await off_loop(self._journal.keep_receipt, envelope, receipt.run_id):  # False if it was stored before
            self._metrics.count_receipt(receipt)
            self._show_receipt(receipt, caller)
        for job in self._jobs(caller):
            if job.plan.work_id == receipt.work_id:
                await self._drop(job)
        if self._context.trainer.local is not None:  # after the job has ended, because it saves the state
            await off_loop(self._context.trainer.local.take_receipt, receipt)

    def _show_receipt(self, receipt: Receipt, caller: Hotkey) -> None:
        """Show the result of an order. A round that did not wait for the miner's download is no failure to report."""
        if receipt.reason == Reason.TIMED_OUT and (receipt.detail or "").startswith(_NO_WEIGHTS_YET):
            self._waiting(f"downloading the weights; round {receipt.round} went on without this machine")
            return
        why = ": ".join(filter(None, (receipt.reason, receipt.detail)))
        status = printable(f"{receipt.status} by {caller[:12]}{f' ({why})' if why else ''}")
        line = f"round {receipt.round}: {status}, weight {receipt.weight:.3f} in the aggregate"
        if receipt.status == "admitted":
            self._exclusions.admitted(caller)
            self._routine(line)
        else:
            self._say(line)

    async def close(self) -> None:
        """Refuse new orders, cancel the current job and wait a few seconds for it; save the state for local steps."""
        self._closing = True
        self._context.ahead.abandon()
        self._context.speculations.close()
        if self._current is not None:
            self._current.task.cancel()
            self._current.stop_receiving()
            await asyncio.wait({self._current.task}, timeout=_STOP_SECONDS)
        await self.downloader.close()
        if self.bases:
            await self.bases.close()
        if self._context.trainer.local is not None:
            await off_loop(self._context.trainer.local.close)

    def _checked(self, order: Order, name: WorkId) -> Plan:
        plan = check_order(order, name, me=self.hotkey, limits=self._limits, memory=self._memory, only=self._only)
        if order.model.lora and not (self.bases and self.bases.is_ready(order)):
            raise Refused(Reason.NO_BASE, "the base model must be offered first")
        return plan

    def _jobs(self, caller: str) -> list[Job]:
        jobs = (self._current, self._previous)
        return [job for job in jobs if job is not None and job.plan.order.sender == caller]

    def _job(self, work: str, caller: Hotkey) -> Job:
        for job in self._jobs(caller):
            if job.plan.work_id == work:
                job.touched = time.monotonic()
                return job
        raise Refused(Reason.UNKNOWN_WORK, f"no current order is {work[:64]}")

    async def _job_for(self, plan: Plan) -> Job | None:
        """Return the job of an order, which begins if there is none; None if the order has to wait. Raises Refused."""
        order = plan.order
        async with self._accepting:
            own = next((job for job in self._jobs(order.sender) if job.plan.order.run_id == order.run_id), None)
            if own is not None and own.plan.work_id == plan.work_id and own.valid:
                return own
            await off_loop(self._journal.check_age, order, plan.work_id)
            if (job := self._current) is not None and _replaces(order, job.plan.order):
                if order.succeeds(job.plan.order) and await self._hand_over(job, plan):
                    return job
                await self._make_room(job)
                if job.plan.order.sender != order.sender:
                    self.turns.dismiss(job.plan.order.sender)
            if not self._is_next(order):
                return None
            if self._current is not None:
                await self._make_room(self._current)
            return await self._begin(plan)

    async def _hand_over(self, job: Job, plan: Plan) -> bool:
        """If a validator that has taken over orders the same work again, give it the job; returns whether it did."""
        if job.answers(plan):
            await off_loop(self._journal.record, plan.order, plan.work_id)
        if job is not self._current or not job.answers(plan):  # also if it has failed meanwhile
            return False
        self.turns.hand_over(_run(plan.order), time.monotonic())
        self.turns.dismiss(job.plan.order.sender)
        job.hand_over(plan)
        self._say(f"round {plan.order.round}: {plan.order.sender[:12]} has taken over, and gets the same answer")
        return True

    async def _wait_for_turn(self, order: Order, end: float, connection: asyncio.Transport | None) -> None:
        """Wait until it is worth calling `_job_for` again. Raises Refused: busy, at the time `end`; cut_off."""
        while time.monotonic() < end:
            self._turn_ended.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._turn_ended.wait(), _TICK)
            self._check_open()
            if connection is not None and connection.is_closing():
                break
            if (self._current is not None and _replaces(order, self._current.plan.order)) or self._is_next(order):
                return
        raise Refused(Reason.BUSY, "it is the turn of another run")

    def _is_next(self, order: Order) -> bool:
        """Keep the order's place in the queue, and end a turn that is unused or too long; whether it may begin."""
        now, job = time.monotonic(), self._current
        if job is not None and self.turns.holder is not None:
            too_long = self.turns.exceeds(self._limits.turn_seconds, now)
            if too_long and not job.task.done():
                job.expire()
            elif too_long or not self._holds(job, order.sender):
                self.end_turn(job)
        return self.turns.ask(_run(order), now)

    async def _make_room(self, job: Job) -> None:
        """Free the place of the current `job`. Raises Refused(busy) if its computation does not end.

        Cancel the job or, if it has an answer, move it to `_previous`, where the validator can still fetch the answer.
        """
        if job.result is not None and job.result.blob is not None:
            self.end_turn(job)
            job.stop_receiving()
            self._previous = job
            self._current = None
        elif not await self._drop(job):
            raise Refused(Reason.BUSY, "the previous computation has not ended yet")

    def _holds(self, job: Job, caller: str) -> bool:
        """Whether an order of another run, sent by `caller`, must wait for `job`.

        It must wait while the job's validator sends requests about it. If `caller` is another validator, it must also
        wait while the job computes.
        """
        in_use = job.valid if job.result is None else job.result.blob is not None
        own = job.plan.order.sender == caller
        silent = time.monotonic() - job.last_seen
        return in_use and (silent < (_TURN_SECONDS if own else _HOLD_SECONDS) or (job.computing and not own))

    async def _drop(self, job: Job) -> bool:
        """Cancel and drop a job; returns False, and keeps the job, if it does not end within `_STOP_SECONDS`."""
        job.task.cancel()
        job.stop_receiving()
        await asyncio.wait({job.task}, timeout=_STOP_SECONDS)
        if not job.task.done():
            return False
        self.end_turn(job)
        if self._current is job:
            self._current = None
        if self._previous is job:
            self._previous = None
        return True

    async def _begin(self, plan: Plan) -> Job:
        """Record an order on disk and start to work on it."""
        self._check_open()
        self._context.ahead.expect(plan.order)
        speculation = await self._context.speculations.settle(plan.order)
        workspace = await self._workspace(plan)
        pages = await self._context.pages.expect(plan.order) if self._context.pages else None
        async with workspace.updating:
            blobs = workspace.expect(plan)
            self._context.ahead.expect_blobs(blobs)
        await off_loop(self._journal.record, plan.order, plan.work_id)
        self._check_open()  # `close` may have been called meanwhile
        job = self._current = Job(plan, self._context, workspace, blobs, pages, self._release_previous, speculation)
        self.turns.begin(_run(plan.order), time.monotonic())
        job.task.add_done_callback(partial(self._report, job))
        order = self.last_order = plan.order
        self._routine(
            f"round {order.round}: {many(order.n_windows, 'sequence')} from {order.sender[:12]}, run {order.run_id[:8]}"
        )
        return job

    async def _workspace(self, plan: Plan) -> Workspace:
        """Return the buffers of an order's run. Raises Refused; a failed device also ends the program."""
        try:
            return await off_loop(self._workspaces.take, plan)
        except DeviceError as error:
            self.fail(error)
            raise Refused(Reason.CUT_OFF, "the miner is about to end") from error

    def _check_open(self) -> None:
        """Raise Refused(cut_off) if the miner is closing; the validator does not blame the miner for that."""
        if self._closing:
            raise Refused(Reason.CUT_OFF, "the miner is about to end")

    def _release_previous(self) -> None:
        """Drop the previous job, because the gradient that it answered with will now be overwritten."""
        if self._previous is not None:
            self._previous.abort_readers()
            self._previous = None

    def _report(self, job: Job, task: asyncio.Task[JobResult]) -> None:
        """Print how a job ended; an unexpected error ends the program."""
        number = job.plan.order.round
        if task.cancelled():
            return
        if (error := task.exception()) is not None:
            self.fail(error)
            return
        self._metrics.count_result(task.result())
        self.testimonies.answered(job.plan.work_id, task.result().envelope)
        if (made := task.result().contribution) is not None:
            self._routine(
                f"round {number}: answered in {made.seconds:.1f} s, {made.tokens} tokens, "
                f"loss {made.claimed_loss:.3f}, {made.blob.length / 1e6:.1f} MB"
            )
        else:
            self._say(f"round {number}: {task.result().failure}")
            self.end_turn(job)


def _run(order: Order) -> Run:
    return order.sender, order.run_id


def _replaces(order: Order, other: Order) -> bool:
    """Whether `order` is of the same run as the `other` one, or its sender has taken over that run."""
    return _run(order) == _run(other) or order.succeeds(other)
