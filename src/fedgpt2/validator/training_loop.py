"""Run rounds until the run has a cause to end, and report each round. `ending` has what follows."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

from fedgpt2.data.corpus import local
from fedgpt2.errors import CorpusError, NoMinersError, Reason
from fedgpt2.event_loop import Stop, Stopped, cancel_all, off_loop, until_stopped
from fedgpt2.model.hardware import trim_heap_if_due
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.streaming import LEAVING_SECONDS
from fedgpt2.reporting.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.logs.short_answers import has_short_answers
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import Switch
from fedgpt2.validator.ending import Recipients, cause_at_start, end_run
from fedgpt2.validator.exact_checks import pull_states
from fedgpt2.validator.judging import is_evaluated
from fedgpt2.validator.leading import Judged, Leading
from fedgpt2.validator.miners.outage import FIRST_PAUSE, NoGradientError, NoQuorumError, Outage, attempt_after_refusal
from fedgpt2.validator.plan.schedule import Position, is_over, stops_early
from fedgpt2.validator.ranking.table import doubts_in
from fedgpt2.validator.ranking.verified.account import PROBATION
from fedgpt2.validator.round import judge_round, lead_round, take_step
from fedgpt2.validator.round_state import Decided, PendingRound, RoundState
from fedgpt2.validator.run.changed_settings import effect_notices, unused_notice
from fedgpt2.validator.run.notices import Watch, stalled_notice
from fedgpt2.validator.shared_gpu import reserve_for_rounds, suggest_sharing
from fedgpt2.validator.step.best import has_stalled
from fedgpt2.validator.step.checkpoint_state import Best
from fedgpt2.validator.step.update import SkipReason

__all__ = ["announce_start", "recall_names", "run_rounds"]

_MISSING = (CorpusError, NoGradientError, NoMinersError)  # a round lacks data, miners or gradients, and may be retried
_RETURN_SECONDS = 10.0  # after a restart, for the miners with unsent steps to connect; they try every 4 seconds
_POLL_SECONDS = 0.5

_Leading = asyncio.Task[tuple[Leading, Decided]]  # a round up to its step


async def run_rounds(
    ctx: RunContext,
    done: int,
    observer: Observer,
    *,
    first_pause: float = FIRST_PAUSE,
    switch: Switch | None = None,
    recipients: Recipients | None = None,
) -> int | None:
    """Run the rounds after round `done`, and end the run; return None if it is finished, else its next round.

    After a signal, a round in progress is abandoned, unless it has taken its step or miners hold unsent steps.
    An outage that outlasts `--run.give_up_seconds` raises its error, once the run is saved.

    `first_pause`: seconds before a round that failed is first tried again.
    `switch`: with it, the rounds are direct ones while no other machine takes part.
    `recipients`: of the run's export, model and pay.
    """
    recipients = recipients or Recipients()
    attempt = await off_loop(ctx.directory.ledger.attempt)
    await off_loop(ctx.checks.lead_after, done, ctx.directory.ledger.records)
    watch = Watch(ctx.config, observer, short_answers=await off_loop(has_short_answers, local(ctx.corpus)))
    rounds = _Rounds(ctx, observer, watch, done + 1, attempt, first_pause, switch)
    cause = await off_loop(cause_at_start, ctx, done)
    rounds.is_over = cause is EndCause.LENGTH
    recall_names(await off_loop(ctx.directory.ledger.names), observer)
    announce_start(ctx, done, cause, observer)
    await reserve_for_rounds(ctx)
    pull_states(ctx)
    counting = asyncio.create_task(rounds.count_down())
    try:
        try:
            while cause is None:
                cause = await rounds.play()
        except (*_MISSING, NoQuorumError):
            await end_run(ctx, EndCause.OUTAGE, rounds, recipients, observer)
            raise
        is_finished = await end_run(ctx, cause, rounds, recipients, observer)
    finally:
        await cancel_all([counting])
        await rounds.abandon()
        await rounds.await_commit()
    return None if is_finished else rounds.number


@dataclass
class _Rounds:
    """What one round of `run_rounds` leaves for the next. It implements `ending.LastRounds`."""

    ctx: RunContext
    observer: Observer
    watch: Watch
    number: int  # of the next round
    attempt: int
    first_pause: float
    switch: Switch | None
    leading: _Leading | None = None  # the round in progress
    judged: Judged | None = None  # the second half of the last round
    outage: Outage | None = None  # while rounds lack their quorum
    is_failing: bool = False  # whether the last attempt at a round has failed
    is_over: bool = False
    time_up: Stop = field(default_factory=Stop)

    async def play(self) -> EndCause | None:
        """Run a round up to its step, and begin its second half; return the cause if the run must end now.

        Raises what an outage ends with.
        """
        ctx = self.ctx
        with suppress(Stopped):
            if cause := await self._play():
                return cause
            if not ctx.stop.is_set():
                return None
        if not _has_unsent(ctx):
            await self.abandon()
        return EndCause.SIGNAL if ctx.collector.may_order else EndCause.TAKEOVER

    async def _play(self) -> EndCause | None:
        ctx = self.ctx
        stepped = ctx.training.optimizer.steps > 0
        outage = self.outage or Outage(
            ctx.config, self.observer.notice, began=time.monotonic(), stepped=stepped, first_pause=self.first_pause
        )
        direct = await self.switch.direct_round(self.number, self.attempt, self.judged, outage) if self.switch else None
        pending = direct or await self._checked_round(outage)
        no_quorum = NoQuorumError(pending.record) if pending.record.reason == SkipReason.TOO_FEW else None
        may_stall = _may_stall(ctx, pending.position)
        judged = await self._begin_judging(pending)
        del direct, pending  # they refer to buffers that the `switch` may have to free
        if self.is_over:
            return EndCause.LENGTH
        if may_stall or not ctx.config.round.overlap:
            is_measured = (await judged).val_loss is not None
            if is_measured and (best := _best(ctx)) and has_stalled(best, ctx.config.run.patience):
                self.observer.announce(stalled_notice(best))
                return EndCause.EARLY_STOP
        self.outage = outage if no_quorum and ctx.timed else None
        if no_quorum and ctx.timed:
            await self._pause_after(no_quorum, outage)
        return None

    async def _checked_round(self, outage: Outage) -> PendingRound:
        """Run a round with its step. If text, miners or gradients are missing, try again while `outage` allows it."""
        ctx = self.ctx
        has_failed = False
        while True:
            try:
                return await self._take_step(self._lead(everyone=has_failed), unless=ctx.stop)
            except _MISSING as error:
                if self.judged is not None and self.judged.done():
                    self.judged.result()  # raises if it was the round before that failed, which cannot be repeated
                has_failed = True
                await self._pause_after(error, outage)
                if isinstance(error, NoGradientError):
                    self.attempt = await _raised(ctx, await _next_attempt(ctx, self.number, self.attempt, error))

    async def _pause_after(
        self, error: CorpusError | NoGradientError | NoMinersError | NoQuorumError, outage: Outage
    ) -> None:
        """Wait before the next attempt. Raises Stopped, and `error` if the `outage` has lasted too long."""
        self.is_failing = True
        pause = outage.pause_after(error, now=time.monotonic(), miners=self.ctx.collector.expected)
        await until_stopped(self.ctx.stop, asyncio.sleep(pause))
        self.is_failing = False

    def _lead(self, *, everyone: bool = False) -> _Leading:
        now = RoundState(self.number, self.attempt)
        self.leading = asyncio.create_task(lead_round(self.ctx, now, self.judged, everyone=everyone))
        return self.leading

    async def _take_step(self, leading: _Leading, unless: Stop) -> PendingRound:
        """Wait for the round in progress, and take its step. `unless` raises Stopped, and lets the round go on."""
        await until_stopped(unless, asyncio.wait([leading]))
        self.leading = None
        role, decided = leading.result()
        stepped = await take_step(self.ctx, role, decided)
        return PendingRound(role.now, stepped.record, stepped.position, partial(judge_round, self.ctx, role, stepped))

    async def _begin_judging(self, pending: PendingRound) -> Judged:
        """Note that the step of a round is taken, and start its second half."""
        ctx = self.ctx
        record = pending.record
        is_stale = any(each.reason == Reason.STALE_ORDER for each in record.miners)
        self.attempt = await _raised(ctx, attempt_after_refusal(record.attempt)) if is_stale else record.attempt
        self.is_over = is_over(ctx.config, pending.position)
        self.number += 1
        self.judged = asyncio.create_task(_judge(ctx, pending, self.watch, self.observer))
        return self.judged

    async def abandon(self) -> None:
        """Cancel the round in progress, if there is one."""
        leading = self.leading
        self.leading = None
        await cancel_all([leading] if leading else [])

    async def await_commit(self) -> None:
        """See `LastRounds`."""
        if self.judged is not None:
            await self.judged

    async def close(self, end: StoredEnd) -> bool:
        """See `LastRounds`. The round that a signal has found in progress comes first."""
        ctx = self.ctx
        loss = "the model lacks the miners' steps of up to six rounds" if ctx.workload.unsent else "checks stay open"
        try:
            if self.leading:
                await self._begin_judging(await self._take_step(self.leading, unless=self.time_up))
            if await self._needs_closing_round(end):
                await self._begin_judging(await self._take_step(self._lead(), unless=self.time_up))
        except _MISSING as error:
            self.observer.notice(f"{loss}: {error}")
        except Stopped:
            await self.abandon()
            self.observer.notice(f"{loss}: the miners have not answered in the time after the signal")
            await self.await_commit()
            return False
        await self.await_commit()
        return True

    async def _needs_closing_round(self, end: StoredEnd) -> bool:
        """Return whether a further round would collect unsent steps or settle checks, and prepare for it if so."""
        ctx = self.ctx
        if self.is_over or self.is_failing or not ctx.collector.may_order:
            return False
        if end.cause is not EndCause.EARLY_STOP:
            return _has_unsent(ctx) and not ctx.training.is_direct
        if self.judged is None and not end.is_complete:  # an earlier start was killed during this end
            await until_stopped(self.time_up, _await_unsent(ctx))
        is_needed = bool(doubts_in(ctx.ranking.table).open_checks) or (_has_unsent(ctx) and not end.is_complete)
        if is_needed and self.switch:
            return await self.switch.to_checked(self.judged)
        return is_needed

    async def count_down(self) -> None:
        """Wait for a signal, and set `time_up` a minute later, or when the signal is repeated."""
        ctx = self.ctx
        await ctx.stop.wait()
        if ctx.ending:
            self.observer.announce("stopping: please wait; Ctrl-C again leaves at once")
        else:
            self.observer.announce("stopping: saving the last finished round, please wait")
        if _has_unsent(ctx):
            self.observer.announce("collecting the miners' last steps, within a minute; Ctrl-C again leaves at once")
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.stop.repeated.wait(), LEAVING_SECONDS)
        self.time_up.set()


def _has_unsent(ctx: RunContext) -> bool:
    """Whether a connected miner holds local steps that the model lacks, and this validator may still collect them."""
    return ctx.collector.may_order and any(miner.hotkey in ctx.workload.unsent for miner in ctx.collector.miners)


async def _await_unsent(ctx: RunContext) -> None:
    """Give the miners that hold unsent steps some seconds to connect."""
    returned_by = time.monotonic() + _RETURN_SECONDS
    while time.monotonic() < returned_by:
        if {miner.hotkey for miner in ctx.collector.miners}.issuperset(ctx.workload.unsent):
            return
        await asyncio.sleep(_POLL_SECONDS)


def recall_names(names: Mapping[Hotkey, str], observer: Observer) -> None:
    """Report the stored names in their order, whichever miners were the first to connect after a restart."""
    for hotkey, name in names.items():
        observer.named(hotkey, "")
        observer.named(hotkey, name)


def _best(ctx: RunContext) -> Best | None:
    """Return the best evaluation so far, if it can end the run."""
    return ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None


def _may_stall(ctx: RunContext, at: Position) -> bool:
    """Whether the evaluation of a round could end the run, so that no further orders should leave before it."""
    best = _best(ctx)
    return best is not None and best.later + 1 >= ctx.config.run.patience and is_evaluated(ctx, at)


async def _next_attempt(ctx: RunContext, number: int, attempt: int, error: NoGradientError) -> int:
    """Return the attempt number after a round without gradients. Planned orders that took too long become smaller."""
    ctx.workload.add_failures(error.miners)
    if ctx.config.epochs and error.asked < len(ctx.collector.miners):  # others must get the last sequences
        await off_loop(ctx.directory.ledger.drop_plans, number)
        attempt += 1
    if ctx.config.data.windows or not error.late:
        return error.next_attempt(attempt)
    ctx.workload.shrink((issued.miner.hotkey, issued.tokens) for issued in error.late)
    await off_loop(ctx.directory.ledger.drop_plans, number)
    return max(error.next_attempt(attempt), attempt + 1)


async def _raised(ctx: RunContext, attempt: int) -> int:
    """Store the attempt number of the next orders and return it: after a restart, miners would refuse a lower one."""
    await off_loop(ctx.directory.ledger.set_meta, {"attempt": str(attempt)})
    return attempt


async def _judge(ctx: RunContext, pending: PendingRound, watch: Watch, observer: Observer) -> RoundRecord:
    """Do the rest of a round (ranking, evaluation, commit), and report it."""
    pending.now.begin_judgement(overlap=ctx.config.round.overlap)
    record = await pending.commit()
    watch.round_done(record)
    await off_loop(trim_heap_if_due, record.round)
    if record.round == PROBATION:  # by now, the miners that began with the run have taken their memory
        await suggest_sharing(ctx, len(record.miners), observer)
    return record


def announce_start(ctx: RunContext, done: int, cause: EndCause | None, observer: Observer) -> None:
    """Report the `cause` for which the run trains no further, and what its changed settings do."""
    config, tokens = ctx.config, ctx.workload.tokens
    former = ctx.directory.former_values(config) if done else {}
    if cause and (unused := unused_notice(config, former)):
        observer.notice(unused)
    if cause is EndCause.LENGTH:
        ended = f"{tokens:,} tokens are trained, --tokens is {config.tokens:,}"
        if config.epochs and tokens >= config.epochs * ctx.corpus.training_tokens():
            ended = f"{tokens:,} tokens are trained, --epochs is {config.epochs:g}"
        ended = f"round {done} is done, --rounds is {config.rounds}" if 0 < config.rounds <= done else ended
        observer.notice(f"nothing to do: {ended}; a higher one continues, another --run.dir starts a new run")
        return
    if cause is EndCause.EARLY_STOP:
        best = _best(ctx)
        patience = 2 * max(config.run.patience, best.later if best else 0)
        observer.notice(f"nothing to do: early stopping has ended the run; --run.patience {patience} continues it")
        return
    earlier = ctx.directory.earlier_settings(config) if done else None
    if earlier:
        at = Position(done + 1, tokens, tokens // done)
        for line in effect_notices(config, earlier, former, at, is_direct=ctx.directory.direct):
            observer.notice(line)
    observer.waiting("training" if ctx.training.is_direct or config.data.sites else "looking for miners")
