"""The loop of every leader: it runs the rounds of a `Mode` until the run has a cause to end, and reports each.

It alone knows of signals, retries, early stopping and giving up. `ending` has the duties that follow.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from fedgpt2.errors import CorpusError, NoMinersError, Reason, SetupError
from fedgpt2.event_loop import Stopped, cancel_all, off_loop, until_stopped
from fedgpt2.model.device.memory import trim_heap_if_due
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.streaming import LEAVING_SECONDS
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.checkpoint_state import Best
from fedgpt2.run.ledger.stored_end import EndCause, StoredEnd
from fedgpt2.validator.audit.short_answers import has_short_answers
from fedgpt2.validator.checked_rounds import CheckedRounds
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ending import Recipients, end_run
from fedgpt2.validator.gpu_sharing import suggest_sharing
from fedgpt2.validator.miners.outage import FIRST_PAUSE, NoGradientError, NoQuorumError, Outage, attempt_after_refusal
from fedgpt2.validator.mode import Judged, Mode, PendingRound, Turn, store_attempt
from fedgpt2.validator.notices.best_weights import stalled_notice
from fedgpt2.validator.notices.changed_settings import effect_notices, unused_notice
from fedgpt2.validator.notices.rounds import Watch
from fedgpt2.validator.plan.schedule import Position, is_over, stops_early
from fedgpt2.validator.ranking.verified.account import PROBATION
from fedgpt2.validator.run_summary import recall_names
from fedgpt2.validator.step.best_weights import has_stalled
from fedgpt2.validator.step.update import SkipReason

_MISSING = (CorpusError, NoGradientError, NoMinersError)  # a round lacks data, miners or gradients, and may be retried
_POLL_SECONDS = 0.25


async def run_rounds(
    ctx: RunContext,
    done: int,
    observer: Observer,
    *,
    mode: Mode | None = None,
    recipients: Recipients | None = None,
    first_pause: float = FIRST_PAUSE,
    is_time_up: Callable[[], bool] = lambda: False,
) -> int | None:
    """Run the rounds after round `done`, and end the run; return None if it is finished, else its next round.

    After a signal, a round in progress is abandoned, unless it has taken its step or miners hold unsent steps.
    An outage that outlasts `--run.give_up_seconds` raises its error, once the run is saved.

    `mode`: by default, checked rounds.
    `recipients`: of the run's export, model and pay.
    `first_pause`: seconds before a round that failed is first tried again.
    `is_time_up`: is asked after each round, and may finish the run.
    """
    mode = mode or CheckedRounds(ctx, observer)
    recipients = recipients or Recipients()
    turn = Turn(done + 1, await off_loop(ctx.directory.ledger.attempt))
    watch = Watch(ctx.config, observer, short_answers=await off_loop(has_short_answers, ctx.corpus))
    loop = _Loop(mode, observer, watch, turn, first_pause, is_time_up)

    cause = await loop.begin()
    timers = [asyncio.create_task(loop.count_down()), asyncio.create_task(loop.stop_if_held_up())]
    try:
        try:
            while cause is None:
                cause = await loop.play()
        except (*_MISSING, NoQuorumError):
            await end_run(mode.ctx, EndCause.OUTAGE, loop, recipients, observer)
            raise
        timers[1].cancel()
        is_finished = await end_run(mode.ctx, cause, loop, recipients, observer)
    finally:
        await cancel_all(timers)
        await mode.abandon()
        await loop.await_commit()

    if ctx.ending.has_given_up and not is_finished:
        raise SetupError(
            f"no round has ended within --run.give_up_seconds {ctx.config.run.give_up_seconds:g}; "
            "repeat this command when all sites are back, or with more seconds"
        )
    return None if is_finished else turn.number


@dataclass
class _Loop:
    """What one round leaves for the next. It implements `ending.LastRounds`."""

    mode: Mode
    observer: Observer
    watch: Watch
    turn: Turn
    first_pause: float
    is_time_up: Callable[[], bool]
    outage: Outage | None = None  # while rounds lack their quorum

    async def begin(self) -> EndCause | None:
        """Say how the run goes on; return the cause if it does not."""
        done = self.turn.number - 1
        recall_names(await off_loop(self.mode.ctx.directory.ledger.names), self.observer)
        try:
            cause = await self.mode.begin(done)
        except Stopped:
            return EndCause.SIGNAL
        self.turn.is_over = cause is EndCause.LENGTH
        announce_start(self.mode.ctx, done, cause, self.observer, self.mode.first_wait)
        return cause

    async def play(self) -> EndCause | None:
        """Run a round up to its step, and begin its rest; return the cause if the run must end now.

        Raises what an outage ends with.
        """
        ctx = self.mode.ctx
        with suppress(Stopped):
            cause = await self.mode.review(await self._play())
            self.turn.is_over = cause is EndCause.LENGTH
            if cause is EndCause.EARLY_STOP and (best := ctx.training.best) and best.state and best.state.later:
                self.observer.announce(stalled_notice(best.state))
            if cause:
                return cause
            if not ctx.stop.is_set():
                return EndCause.TIME if self.is_time_up() else None
        if not self.mode.has_unsent:
            await self.mode.abandon()
        return EndCause.SIGNAL if ctx.collector.may_order else EndCause.TAKEOVER

    async def _play(self) -> EndCause | None:
        ctx = self.mode.ctx
        stepped = ctx.training.optimizer.steps > 0
        outage = self.outage or Outage(
            ctx.config, self.observer.notice, began=time.monotonic(), stepped=stepped, first_pause=self.first_pause
        )
        pending = await self._next_round(outage)
        no_quorum = NoQuorumError(pending.record) if pending.record.reason == SkipReason.TOO_FEW else None
        may_stall = _may_stall(ctx, pending.position)
        judged = await self._finish(pending)
        del pending  # it refers to buffers that the mode may have to free

        must_wait = not self.mode.overlaps or (may_stall and not self.turn.is_over)
        is_measured = must_wait and (await judged).val_loss is not None
        if self.turn.is_over:
            return EndCause.LENGTH
        if is_measured and has_stalled(_best(ctx), ctx.config.run.patience):
            return EndCause.EARLY_STOP
        self.outage = outage if no_quorum and ctx.timed else None
        if no_quorum and ctx.timed:
            await self._pause_after(no_quorum, outage)
        return None

    async def _next_round(self, outage: Outage) -> PendingRound:
        """Run a round with its steps. If text, miners or gradients are missing, try again while `outage` allows it."""
        turn = self.turn
        turn.has_failed = False
        while True:
            try:
                return await self.mode.next_round(turn)
            except _MISSING as error:
                if turn.judged is not None and turn.judged.done():
                    turn.judged.result()  # raises if it was the round before that failed, which cannot be repeated
                turn.has_failed = True
                await self._pause_after(error, outage)
                await self.mode.failed(turn, error)

    async def _pause_after(self, error: SetupError, outage: Outage) -> None:
        """Wait before the next attempt. Raises Stopped, and `error` if the `outage` has lasted too long."""
        ctx = self.mode.ctx
        self.turn.is_failing = True
        pause = outage.pause_after(error, now=time.monotonic(), miners=ctx.collector.expected)
        await until_stopped(ctx.stop, asyncio.sleep(pause))
        self.turn.is_failing = False

    async def _finish(self, pending: PendingRound) -> Judged:
        """Note that the steps of a round are taken, and start its evaluation, its checkpoint and its commit."""
        ctx = self.mode.ctx
        turn = self.turn
        secured = None if pending.overlaps else await pending.secure(self.mode.evaluate)
        turn.attempt = pending.record.attempt
        if any(each.reason == Reason.STALE_ORDER for each in pending.record.miners):
            turn.attempt = attempt_after_refusal(turn.attempt)
            await store_attempt(ctx.directory, turn.attempt)
        turn.is_over = is_over(ctx.lengthened, pending.position)
        turn.number += 1
        turn.judged = asyncio.create_task(self._commit(pending, secured))
        return turn.judged

    async def _commit(self, pending: PendingRound, secured: tuple[RoundRecord, str | None] | None) -> RoundRecord:
        pending.now.begin_judgement(overlap=self.mode.overlaps)
        record = await pending.commit(*(secured or await pending.secure(self.mode.evaluate)))
        self.watch.round_done(record)
        await off_loop(trim_heap_if_due, record.round)
        # by now, the miners that began with the run have taken their memory
        if record.round == PROBATION and self.mode.may_share_gpu:
            ctx = self.mode.ctx
            await suggest_sharing(ctx.config, ctx.training.weights.device, len(record.miners), self.observer)
        return record

    async def await_commit(self) -> None:
        """See `LastRounds`."""
        if self.turn.judged is not None:
            await self.turn.judged

    async def close(self, end: StoredEnd) -> bool:
        """See `LastRounds`."""
        unsent = self.mode.ctx.workload.unsent
        loss = "the model lacks the miners' steps of up to six rounds" if unsent else "checks stay open"
        is_closed = True
        try:
            await self.mode.close(self.turn, end, self._finish)
        except _MISSING as error:
            self.observer.notice(f"{loss}: {error}")
        except Stopped:
            await self.mode.abandon()
            self.observer.notice(f"{loss}: the miners have not answered in the time after the signal")
            is_closed = False
        await self.await_commit()
        return is_closed

    async def count_down(self) -> None:
        """Wait for a signal, and set `time_up` a minute later, or when the signal is repeated."""
        ctx = self.mode.ctx
        await ctx.stop.wait()
        if ctx.ending.cause:
            self.observer.announce("stopping: please wait; Ctrl-C again leaves at once")
        else:
            self.observer.announce("stopping: saving the last finished round, please wait")
        if self.mode.has_unsent:
            self.observer.announce("collecting the miners' last steps, within a minute; Ctrl-C again leaves at once")
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.stop.repeated.wait(), LEAVING_SECONDS)
        self.turn.time_up.set()

    async def stop_if_held_up(self) -> None:
        """If the mode waits for all, stop as a signal does once no step has followed another for the allowed time."""
        ctx = self.mode.ctx
        if not (self.mode.waits_for_all and ctx.config.run.give_up_seconds):
            return
        since = time.monotonic()
        number = self.turn.number
        while time.monotonic() - since < ctx.config.run.give_up_seconds:
            await asyncio.sleep(_POLL_SECONDS)
            if number == 1 or number != self.turn.number:
                since = time.monotonic()
                number = self.turn.number
        ctx.ending.give_up()
        ctx.stop.set()


def _best(ctx: RunContext) -> Best | None:
    """Return the best evaluation so far, if it can end the run."""
    return ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None


def _may_stall(ctx: RunContext, at: Position) -> bool:
    """Whether the evaluation of a round could end the run, so that no further orders should leave before it."""
    best = _best(ctx)
    return best is not None and best.later + 1 >= ctx.config.run.patience and ctx.is_evaluated(at)


def announce_start(
    ctx: RunContext, done: int, cause: EndCause | None, observer: Observer, first_wait: str = ""
) -> None:
    """Report the `cause` for which the run trains no further; or what its new settings do, and `Mode.first_wait`."""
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
        for line in effect_notices(config, earlier, former, at, is_direct=ctx.policy.trains_alone):
            observer.notice(line)
    observer.waiting(first_wait)
