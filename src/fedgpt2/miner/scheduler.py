"""Decide which order a miner works on.

A miner works on one order at a time. A newer order of the same run replaces it. Orders of other runs are refused as
`busy`, and keep a place in the queue while they are repeated; `time_sharing` picks the next. An answer is kept until
the validator's receipt for it arrives, or until a newer order overwrites the gradient buffer.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from fedgpt2.config import MinerLimits
from fedgpt2.errors import DeviceError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.miner.job import Job, JobResult, MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.order_checks import Plan
from fedgpt2.miner.testimonies import Testimonies
from fedgpt2.miner.time_sharing import Run, Turns
from fedgpt2.miner.workspace import Workspace, Workspaces
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.types import Hotkey
from fedgpt2.units import volume

_STOP_SECONDS = 3.0  # longest wait for a cancelled computation; while it still runs, new orders are refused

# Seconds without a request about the current order after which an order of another run may replace it:
_HOLD_SECONDS = 10.0  # for orders of another validator; but never while the current order is being computed
_TURN_SECONDS = 3.0  # for orders of the same validator; even while the current order is being computed

_WAIT_SECONDS = 5.0  # longest delay of the response to a repeated order that waits; validators allow 10 s
_TICK = 0.05  # seconds between two checks whether its turn has come


class Scheduler:
    """Begins, replaces and drops the jobs of a miner. Call its methods only on the event loop's thread."""

    def __init__(
        self,
        context: MinerContext,
        journal: OrderJournal,
        limits: MinerLimits,
        *,
        metrics: MinerMetrics,
        testimonies: Testimonies,
        say: Callable[[str], None],
        routine: Callable[[str], None],
    ) -> None:
        """Begin without a job.

        `context`: what all jobs compute with.
        `journal`: records each order on disk before its job begins.
        `limits`: the length of a turn, and the size of a header.
        `metrics`, `testimonies`: are told how each job has ended.
        `say`, `routine`: print a line about an unusual round, and about a usual one.
        """
        self.failed: asyncio.Future[None] = asyncio.get_running_loop().create_future()  # error that ends the program
        self.turns = Turns()
        self.current: Job | None = None
        self.last_order: Order | None = None  # that it has begun
        self._context = context
        self._journal = journal
        self._limits = limits
        self._metrics = metrics
        self._testimonies = testimonies
        self._say = say
        self._routine = routine
        self._workspaces = Workspaces(limits.header_bytes, context.trainer.device)
        self._previous: Job | None = None  # the job before, if its answer is still in the buffer and no receipt came
        self._turn_ended = asyncio.Event()
        self._accepting = asyncio.Lock()
        self._closing = False
        self._is_declining = False

    def fail(self, error: BaseException) -> None:
        """Set `error` on the future `failed`, which ends the program. Only the first error counts."""
        if not self.failed.done():
            self.failed.set_exception(error)

    async def schedule(self, plan: Plan, connection: asyncio.Transport | None) -> Job:
        """Return the job of a checked order: the existing one for a repeated order, or else a new one.

        A new job replaces the current job of the same run. During another run's turn, the order's run is queued and the
        order is refused as busy. If the run was queued already, the call first waits up to 5 seconds while `connection`
        is open, and returns the job if the turn comes.

        Also raises Refused if the order is outdated, the last computation does not stop, or the miner is closing.
        """
        order = plan.order
        end = time.monotonic() + (_WAIT_SECONDS if self.turns.waits(_run(order), time.monotonic()) else 0.0)
        while (job := await self._job_for(plan)) is None:
            await self._wait_for_turn(order, end, connection)
        job.touched = time.monotonic()
        return job

    def end_turn(self, job: Job) -> None:
        """Let the next order begin, if `job` has the turn. Call it when the job's answer has been sent."""
        if job is self.current:
            self.turns.end(time.monotonic())
            self._turn_ended.set()

    async def decline(self) -> None:
        """Refuse new orders, and drop the current one unless it is answered. Answers can still be fetched."""
        async with self._accepting:
            self._is_declining = True
            if self.current is not None and self.current.result is None:
                await self.drop(self.current)
            self._context.ahead.abandon()

    async def close(self) -> None:
        """Refuse new orders, cancel the current job, and wait a few seconds for it to end."""
        self._closing = True
        self._context.ahead.abandon()
        if self.current is not None:
            self.current.task.cancel()
            self.current.inputs.stop()
            await asyncio.wait({self.current.task}, timeout=_STOP_SECONDS)

    def jobs_of(self, caller: str) -> list[Job]:
        """Return the current job and the previous one, leaving out any that the validator `caller` did not order."""
        jobs = (self.current, self._previous)
        return [job for job in jobs if job is not None and job.plan.order.sender == caller]

    def job(self, work: str, caller: Hotkey) -> Job:
        """Return the job with the work id `work`, and record the time of this request.

        This is also the ownership check: only the jobs that the validator `caller` has ordered are searched, and any
        other id raises Refused(unknown_work).
        """
        for job in self.jobs_of(caller):
            if job.plan.work_id == work:
                job.touched = time.monotonic()
                return job
        raise Refused(Reason.UNKNOWN_WORK, f"no current order is {work[:64]}")

    async def _job_for(self, plan: Plan) -> Job | None:
        """Return the existing job of `plan`, or start one; None while it is another run's turn.

        Raises Refused if the order is outdated, the last computation does not stop, or the miner is closing.
        """
        order = plan.order
        async with self._accepting:
            own = next((job for job in self.jobs_of(order.sender) if job.plan.order.run_id == order.run_id), None)
            if own is not None and own.plan.work_id == plan.work_id and own.valid:
                return own
            if self._is_declining:  # no validator holds this reason against a miner, or lets a round wait for it
                raise Refused(Reason.CANCELLED, "the miner is leaving", public=PublicDetail.LEAVING)
            await off_loop(self._journal.check_age, order, plan.work_id)
            if (job := self.current) is not None and _replaces(order, job.plan.order):
                if order.succeeds(job.plan.order) and await self._hand_over(job, plan):
                    return job
                await self._make_room(job)
                if job.plan.order.sender != order.sender:
                    self.turns.dismiss(job.plan.order.sender)
            if not self._is_next(order):
                return None
            if self.current is not None:
                await self._make_room(self.current)
            return await self._begin(plan)

    async def _hand_over(self, job: Job, plan: Plan) -> bool:
        """If a validator that has taken over orders the same work again, give it the job; returns whether it did."""
        if job.answers(plan):
            await off_loop(self._journal.record, plan.order, plan.work_id)
        if job is not self.current or not job.answers(plan):  # also if it has failed meanwhile
            return False
        self.turns.hand_over(_run(plan.order), time.monotonic())
        self.turns.dismiss(job.plan.order.sender)
        job.hand_over(plan)
        self._say(f"round {plan.order.round}: {plan.order.sender[:12]} has taken over, and gets the same answer")
        return True

    async def _wait_for_turn(self, order: Order, end: float, connection: asyncio.Transport | None) -> None:
        """Wait until `order` is next or replaces the current job. Raises Refused at the time `end`, or on a hang-up."""
        while time.monotonic() < end:
            self._turn_ended.clear()
            with suppress(TimeoutError):
                await asyncio.wait_for(self._turn_ended.wait(), _TICK)
            self.check_open()
            if connection is not None and connection.is_closing():
                break
            if (self.current is not None and _replaces(order, self.current.plan.order)) or self._is_next(order):
                return
        raise Refused(Reason.BUSY, "it is the turn of another run")

    def _is_next(self, order: Order) -> bool:
        """Queue `order`, end the present turn if it is unused or too long, and return whether `order` may begin."""
        now = time.monotonic()
        job = self.current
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
            job.inputs.stop()
            self._previous = job
            self.current = None
        elif not await self.drop(job):
            raise Refused(Reason.BUSY, "the previous computation has not ended yet")

    def _holds(self, job: Job, caller: str) -> bool:
        """Whether an order of another run, sent by `caller`, must wait for `job`.

        It must wait until the job's validator has been silent for some seconds. If `caller` is another validator, it
        must also wait while the job computes. It never waits for a failed or cancelled job.
        """
        in_use = job.valid if job.result is None else job.result.blob is not None
        own = job.plan.order.sender == caller
        silent = time.monotonic() - job.last_seen
        return in_use and (silent < (_TURN_SECONDS if own else _HOLD_SECONDS) or (job.computing and not own))

    async def drop(self, job: Job) -> bool:
        """Cancel and drop a job; returns False, and keeps the job, if it does not end within `_STOP_SECONDS`."""
        job.task.cancel()
        job.inputs.stop()
        await asyncio.wait({job.task}, timeout=_STOP_SECONDS)
        if not job.task.done():
            return False
        self.end_turn(job)
        if self.current is job:
            self.current = None
        if self._previous is job:
            self._previous = None
        return True

    async def _begin(self, plan: Plan) -> Job:
        """Record an order on disk and start to work on it."""
        self.check_open()
        self._context.ahead.expect(plan.order)
        workspace = await self._workspace(plan)
        pages = await self._context.pages.expect(plan.order) if self._context.pages else None
        async with workspace.updating:
            blobs = workspace.expect(plan)
            self._context.ahead.expect_blobs(blobs)
        await off_loop(self._journal.record, plan.order, plan.work_id)
        self.check_open()  # `close` may have been called meanwhile
        job = self.current = Job(plan, self._context, workspace, blobs, pages, self._release_previous)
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
            raise Refused(Reason.CUT_OFF, "the miner is about to end", public=PublicDetail.ENDING) from error

    def check_open(self) -> None:
        """Raise Refused(cut_off) if the miner is closing; the validator does not blame the miner for that."""
        if self._closing:
            raise Refused(Reason.CUT_OFF, "the miner is about to end", public=PublicDetail.LEAVING)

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
        self._testimonies.answered(job.plan.work_id, task.result().envelope)
        if (made := task.result().contribution) is not None:
            self._routine(
                f"round {number}: answered in {made.seconds:.1f} s, {made.tokens} tokens, "
                f"loss {made.claimed_loss:.3f}, {volume(made.blob.length)}"
            )
        elif not self._closing:  # a job may outlast the wait for it, and with that the miner's screen
            self._say(f"round {number}: {task.result().failure}")
            self.end_turn(job)


def _run(order: Order) -> Run:
    return order.sender, order.run_id


def _replaces(order: Order, other: Order) -> bool:
    """Whether `order` is of the same run as the `other` one, or its sender has taken over that run."""
    return _run(order) == _run(other) or order.succeeds(other)
