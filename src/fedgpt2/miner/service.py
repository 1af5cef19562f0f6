"""Answer the requests of validators; independent of HTTP. `scheduler` decides which of their orders is worked on."""

import asyncio
import time
from collections.abc import Callable, Container
from functools import partial

from fedgpt2.config import MinerLimits
from fedgpt2.errors import Reason, Refused, SetupError, printable
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.base_models import Bases
from fedgpt2.miner.job import Job, MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.leaving import OwedStates, UnsentSteps
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.order_checks import Plan, check_order, check_shape, largest_model
from fedgpt2.miner.scheduler import Scheduler
from fedgpt2.miner.testimonies import Testimonies
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.model.device.memory import has_own_memory
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import NO_RUN, NO_WEIGHTS_YET, Accepted, Envelope, Order, Receipt, WorkStatus
from fedgpt2.protocol.pay import SEND_A_LOG
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import RUN_REFUSED, site_request
from fedgpt2.protocol.step_log import STATE_PIECE_BYTES
from fedgpt2.reporting.observe.exclusions import Exclusions
from fedgpt2.reporting.observe.miner_lines import friendly_line
from fedgpt2.reporting.observe.waiting import Phase
from fedgpt2.training.algorithms import all_algorithms
from fedgpt2.training.gradient.strategy import obeys_masks
from fedgpt2.types import Hotkey, ModelShape, WorkId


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
        bases: Bases | None = None,
    ) -> None:
        """`say` prints a line for the operator; `only`: the one model size that the miner accepts, None for any.

        `device_memory`: the bytes that it can use on its device, if that is not the host.
        `routine` replaces `say` for the lines about rounds that go as usual.
        `waiting` replaces it for the lines about rounds that go on while the miner downloads the weights.
        `bases` fetches the frozen bases of LoRA runs; without it, the miner takes no orders with adapters.
        """
        self.testimonies = Testimonies()
        self.unsent = UnsentSteps()
        self.shares_memory = False  # whether `shared_memory.serve_shared` listens
        self.is_friend = False  # whether a friend of the host reads the lines; see `observe.miner_lines`
        self.bases = bases
        self.downloader = context.downloader
        self.sends_details = context.sends_details
        self.site = context.site
        self._context = context
        self._owed = OwedStates(context.trainer.states)
        self._journal = journal
        self._limits = limits
        self._only = only
        self._say = say
        self._waiting = waiting or say
        self._knows_discount = False  # whether a receipt has told it how to earn in full
        self._exclusions = Exclusions()
        self._routine = routine or say
        self._metrics = metrics
        self._memory = physical_memory()
        self._has_card = has_own_memory(context.trainer.device)
        # what it announces
        self.host_memory = self._memory if self._has_card else None
        on_device = self._memory if device_memory is None else device_memory
        self.usable_memory = on_device if self._has_card else min(self._memory, on_device)
        of_jobs = (lambda _line: None) if self.site else self._routine  # a site's answers are listed in its log
        self._scheduler = Scheduler(
            context, journal, limits, metrics=metrics, testimonies=self.testimonies, say=say, routine=of_jobs
        )
        self.failed = self._scheduler.failed  # gets the error that ends the program
        self.turns = self._scheduler.turns

    @property
    def last_order(self) -> Order | None:
        """The last order that the miner has begun."""
        return self._scheduler.last_order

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
        takes_steps = self._context.trainer.takes_steps
        return tuple(each.strategy for each in all_algorithms() if takes_steps or not each.takes_steps)

    @property
    def is_on_cpu(self) -> bool:
        """Whether the miner computes on a CPU."""
        return self._context.trainer.device.type == "cpu"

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
        if self._owed.phase:
            return self._owed.phase
        job = self._scheduler.current
        if job is None or job.task.done():
            return self.bases.phase() if self.bases else None
        done = sum(each.have for each in job.inputs.blobs)
        whole = sum(each.ref.length for each in job.inputs.blobs)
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
        self._scheduler.fail(error)

    async def take(self, envelope: Envelope, caller: Hotkey, connection: asyncio.Transport | None = None) -> Accepted:
        """Check an order and start to work on it, unless it is in progress or done. Raises Refused or ProtocolError.

        If it is another run's turn, the order is refused at once. If it comes again, it waits for some seconds, unless
        its `connection` is closed.
        """
        order = open_envelope(envelope, "order", Order, signer=caller)
        name = work_id(envelope.payload)
        plan = self._checked(order, name)
        self.testimonies.ordered(envelope, order)
        job = await self._scheduler.schedule(plan, connection)
        self.unsent.ordered(order)
        if order.pages:
            await job.check_text()  # a miner that has the text itself lacks no pages
        return job.accepted()

    async def wait(self, work: str, caller: Hotkey, seconds: float, connection: asyncio.Transport | None) -> WorkStatus:
        """Return the answer to order `work`, or "pending" after `seconds`. Raises Refused(unknown_work | cut_off)."""
        job = self._scheduler.job(work, caller)
        with job.used_by(connection):
            await asyncio.wait({job.task}, timeout=seconds)
        if job.result is None:
            return WorkStatus(state="pending")
        if job.result.blob is None:
            self._scheduler.check_open()  # a job cancelled by the shutdown must not be reported as a failed order
        else:
            self._owed.answered(job.plan.order)
        return WorkStatus(state="done", answer=job.result.envelope)

    async def cancel(self, work: str, caller: Hotkey) -> None:
        """Cancel an order and forget it. Raises Refused(unknown_work)."""
        await self._scheduler.drop(self._scheduler.job(work, caller))

    async def check_text(self, caller: Hotkey) -> None:
        """If the text's manifest has arrived, wait for its check. If it is wrong, `incoming` refuses the weights."""
        for job in self._scheduler.jobs_of(caller):
            await job.check_text()

    def incoming(self, digest: str, caller: Hotkey) -> Incoming:
        """Return the `Incoming` that receives the blob `digest` (manifest, page or weights) of the current order.

        Raises Refused(unknown_blob), or, if the order has already failed, Refused with the reason of that failure.
        """
        for job in self._scheduler.jobs_of(caller):
            for incoming in job.inputs.blobs:
                if job is self._scheduler.current and incoming.ref.digest == digest:
                    job.touched = time.monotonic()
                    if job.result is not None and (failure := job.result.failure) is not None:
                        raise Refused(failure.reason, failure.detail, public=failure.public)
                    return incoming
        raise Refused(Reason.UNKNOWN_BLOB, f"no current order names {digest}")

    def answered(self, digest: str, caller: Hotkey) -> tuple[Job, Blob]:
        """Return the job whose answer is the blob `digest`, and this blob. Raises Refused(unknown_blob)."""
        for job in self._scheduler.jobs_of(caller):
            if job.result is not None and job.result.blob is not None and job.result.blob.ref.digest == digest:
                return job, job.result.blob
        raise Refused(Reason.UNKNOWN_BLOB, f"no stored answer names {digest}")

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """Return up to `length` bytes of the state of a local step. Raises Refused(unknown_blob).

        Only a validator that has an answer knows the `digest`, so any caller that names it may read the state.
        """
        piece = await off_loop(self._context.trainer.states.read, digest, start, min(length, STATE_PIECE_BYTES))
        self._owed.sent(digest, start, len(piece))
        return piece

    def answer_sent(self, job: Job) -> None:
        """Note that the validator has the whole answer of `job`. It counts only once the miner has the update, too."""
        self.unsent.answered(job.plan.order)
        job.inputs.when_received(partial(self._scheduler.end_turn, job))
        job.inputs.when_received(partial(self.testimonies.sent, job.plan.work_id))

    async def receive_receipt(self, envelope: Envelope, caller: Hotkey) -> None:
        """Store a validator's receipt (the result of an order) and drop the job. Raises Refused or ProtocolError."""
        receipt = open_envelope(envelope, "receipt", Receipt, signer=caller)
        if receipt.receiver != self.hotkey:
            raise Refused(Reason.WRONG_RECEIVER, f"the receipt is for {receipt.receiver[:60]}")
        if self.site and (receipt.run_id, receipt.reason) == (NO_RUN, RUN_REFUSED):
            self.fail(SetupError(f"the host has called the run off: {printable(receipt.detail)}"))
            return
        if receipt.run_id == NO_RUN:
            if self.last_order and self.last_order.sender == caller:
                self.unsent.forget()
            say = self._say if self._exclusions.is_news(caller, receipt.detail or "") else self._routine
            idle = f"validator {caller[:12]} has no orders for this miner"
            say(printable(f"{'the host has no work for this machine' if self.is_friend else idle}: {receipt.detail}"))
            return
        self.unsent.receipted(receipt.round)
        if await off_loop(self._journal.keep_receipt, envelope, receipt.run_id):  # False if it was stored before
            self._metrics.count_receipt(receipt)
            self._show_receipt(receipt, caller)
        for job in self._scheduler.jobs_of(caller):
            if job.plan.work_id == receipt.work_id:
                await self._scheduler.drop(job)
        if await off_loop(self._context.trainer.states.take_receipt, receipt):
            self._routine(f"round {receipt.round}: a step is drawn for an exact check; its weights will be uploaded")
        self._owed.receipted(receipt)

    def _show_receipt(self, receipt: Receipt, caller: Hotkey) -> None:
        """Show the result of an order. A round that did not wait for the miner's download is no failure to report."""
        if receipt.reason == Reason.TIMED_OUT and (receipt.detail or "").startswith(NO_WEIGHTS_YET):
            self._waiting(f"downloading the weights; round {receipt.round} went on without this machine")
            return
        why = ": ".join(filter(None, (receipt.reason, receipt.detail)))
        status = printable(f"{receipt.status} by {caller[:12]}{f' ({why})' if why else ''}")
        line = f"round {receipt.round}: {status}, weight {receipt.weight:.3f} in the aggregate"
        if SEND_A_LOG in receipt.detail and not self._knows_discount:
            self._knows_discount = True
            self._say(f"validator {caller[:12]} pays less for work without a log: {SEND_A_LOG}")
        if self.is_friend:
            line = friendly_line(receipt) or line
        if receipt.status == "admitted":
            self._exclusions.admitted(caller)
            self._routine(line)
        else:
            self._say(line)

    async def leave(self, gone: Container[str]) -> None:
        """Do what a stop needs to lose neither steps nor pay. `gone`: the validators that have said that they end."""
        await off_loop(self._context.trainer.states.close)  # first, because a second Ctrl-C or a kill may follow
        await self.unsent.hand_in(self._say)
        if (job := self._scheduler.current) and job.result and job.result.blob:  # it may be fetched at any moment
            self._owed.answered(job.plan.order)
        if self._owed.waits_for(self.unsent.stall_seconds, gone):
            await self._scheduler.decline()  # or each further answer could be drawn in its turn
            await self._owed.stay(self.unsent.stall_seconds, gone, self._say)

    async def close(self) -> None:
        """Refuse new orders, cancel the current job and wait a few seconds for it; save the states of local steps."""
        await self._scheduler.close()
        await off_loop(self._context.trainer.states.close)
        if self._owed.has_unsent:
            self._say("an exact check is still open: start this miner again soon, or it may lose its unpaid credit")
        await self.downloader.close()
        if self.bases:
            await self.bases.close()

    def _checked(self, order: Order, name: WorkId) -> Plan:
        if self.site:
            self.site.consent.check_order(order)
        elif site_request(order):
            detail = "this run has sites, which train on data of their own; name yours with --data.own"
            raise Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.NO_OWN_DATA)
        plan = check_order(
            order,
            name,
            me=self.hotkey,
            limits=self._limits,
            memory=self._memory,
            only=self._only,
            has_card=self._has_card,
        )
        if order.model.lora and not (self.bases and self.bases.is_ready(order)):
            raise Refused(Reason.NO_BASE, "the base model must be offered first")
        return plan
