"""Run rounds until the run is over or the program is told to stop; report each round."""

import asyncio
import math
import time
from collections.abc import Awaitable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from fedgpt2.errors import CorpusError, NoMinersError, Reason
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.hardware import trim_heap_if_due
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.protocol.streaming import LEAVING_SECONDS
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.logs.short_answers import has_short_answers
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import Switch
from fedgpt2.validator.exact_checks import await_uploads, pull_states
from fedgpt2.validator.judging import is_evaluated
from fedgpt2.validator.leading import Judged
from fedgpt2.validator.miners.outage import FIRST_PAUSE, NoGradientError, NoQuorumError, Outage, attempt_after_refusal
from fedgpt2.validator.miners.ports import addresses_of
from fedgpt2.validator.plan.schedule import Position, is_over, stops_early
from fedgpt2.validator.ranking.verified.account import PROBATION
from fedgpt2.validator.round import judge_round, lead_round, take_step
from fedgpt2.validator.round_state import PendingRound, RoundState
from fedgpt2.validator.run.notices import Watch, rate_notice, stalled_notice
from fedgpt2.validator.step.best import has_stalled
from fedgpt2.validator.step.checkpoint_state import Best
from fedgpt2.validator.step.sharing import has_room_for_miner, reserve_memory
from fedgpt2.validator.step.update import SkipReason

__all__ = ["run_rounds"]

T = TypeVar("T")

_UNSENT = "the model lacks the miners' steps of up to six rounds"
_MAX_SHARING = 4  # miners; beside more, a shared GPU delays the validator by more than it adds (docs/results.md)


async def run_rounds(
    ctx: RunContext, done: int, observer: Observer, *, first_pause: float = FIRST_PAUSE, switch: Switch | None = None
) -> int | None:
    """Run the rounds after round `done`; returns None once `--rounds`, `--tokens` or `--run.patience` end the run.

    If told to stop, it returns the number of the next round. A round in progress is then abandoned, unless its
    optimizer step was already taken. But if streaming miners hold unsent steps, a stop or an early end first collects
    these, within a minute.
    `first_pause`: seconds before a round that failed is first tried again.
    With a `switch`, the rounds are direct ones while no other machine takes part.
    """
    attempt = await off_loop(ctx.directory.ledger.attempt)
    await off_loop(ctx.checks.lead_after, done, ctx.directory.ledger.records)
    watch = Watch(ctx.config, observer, short_answers=await off_loop(has_short_answers, ctx.corpus))
    rounds = _Rounds(ctx, observer, watch, done + 1, attempt, first_pause, switch)
    rounds.is_over = is_over(ctx.config, Position(done, ctx.workload.tokens))
    rounds.has_stalled = has_stalled(_best(ctx), ctx.config.run.patience)
    _recall_names(await off_loop(ctx.directory.ledger.names), observer)
    _announce(ctx, done, observer)
    if _may_share_gpu(ctx):
        await off_loop(reserve_memory, ctx.training, len(addresses_of(ctx.config)))
    pull_states(ctx)
    saying = asyncio.create_task(_say_stopping(ctx, observer))
    try:
        while not (rounds.is_over or rounds.has_stalled):
            await rounds.play()
            if ctx.stop.is_set():
                break
        if rounds.number > done + 1 and not rounds.is_over:
            await rounds.collect_unsent()
    except Stopped:
        pass  # `rounds` knows where
    finally:
        try:
            if rounds.judged is not None:
                await rounds.judged
        finally:
            saying.cancel()
    if not rounds.is_over:
        await rounds.collect_states()
    if not (rounds.is_over or rounds.has_stalled):
        return rounds.number
    with suppress(Stopped):
        await until_stopped(ctx.stop, ctx.listener.finish())
    await off_loop(ctx.directory.reveal_key)
    return None


@dataclass
class _Rounds:
    """What one round of `run_rounds` leaves for the next."""

    ctx: RunContext
    observer: Observer
    watch: Watch
    number: int  # of the next round
    attempt: int
    first_pause: float
    switch: Switch | None
    judged: Judged | None = None  # the second half of the last round
    outage: Outage | None = None  # while rounds fail
    is_over: bool = False  # by its length
    has_stalled: bool = False
    deadline: float = math.inf  # for the unsent steps, by the event loop's clock

    async def play(self) -> None:
        """Run a round up to its step, and begin its second half. Raises Stopped, and what an outage ends with."""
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
        if not ctx.config.round.overlap or self.is_over or may_stall:
            await judged
            self.has_stalled = not self.is_over and _report_stall(ctx, self.observer)
        self.outage = outage if no_quorum and ctx.timed else None
        if no_quorum and ctx.timed and not (self.is_over or self.has_stalled):
            pause = outage.pause_after(no_quorum, now=time.monotonic(), miners=ctx.collector.expected)
            await until_stopped(ctx.stop, asyncio.sleep(pause))

    async def collect_unsent(self) -> None:
        """Run a closing round if miners hold unsent steps; say so if it fails. Raises Stopped when the minute is up."""
        ctx = self.ctx
        if not _has_unsent(ctx):
            return
        ctx.is_ending = True
        now = RoundState(self.number, self.attempt)
        try:
            role, decided = await self._within_a_minute(lead_round(ctx, now, self.judged))
        except (CorpusError, NoGradientError, NoMinersError) as error:
            self.observer.notice(f"{_UNSENT}: {error}")
            return
        stepped = await take_step(ctx, role, decided)
        pending = PendingRound(now, stepped.record, stepped.position, partial(judge_round, ctx, role, stepped))
        await (await self._begin_judging(pending))

    async def collect_states(self) -> None:
        """Give the uploads of open checks the rest of the minute, because their miners may be gone after a restart."""
        ctx = self.ctx
        if ctx.collector.may_order and any(check.upload.is_running for check in ctx.checks.held.values()):
            await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
            self.observer.announce(
                "fetching the weights for exact checks, within a minute; Ctrl-C again leaves at once"
            )
            await await_uploads(ctx, min(LEAVING_SECONDS, self.deadline - asyncio.get_running_loop().time()))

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

    async def _checked_round(self, outage: Outage) -> PendingRound:
        """Run a round with its step. If text, miners or gradients are missing, try again while `outage` allows it."""
        ctx = self.ctx
        failed = False
        while True:
            now = RoundState(self.number, self.attempt)
            try:
                role, decided = await self._unless_stopped(lead_round(ctx, now, self.judged, everyone=failed))
            except (CorpusError, NoGradientError, NoMinersError) as error:
                if self.judged is not None and self.judged.done():
                    self.judged.result()  # raises if it was the round before that failed, which cannot be repeated
                failed = True
                pause = outage.pause_after(error, now=time.monotonic(), miners=ctx.collector.expected)
                await until_stopped(ctx.stop, asyncio.sleep(pause))
                if isinstance(error, NoGradientError):
                    self.attempt = await _raised(ctx, await _next_attempt(ctx, self.number, self.attempt, error))
            else:
                stepped = await take_step(ctx, role, decided)
                return PendingRound(now, stepped.record, stepped.position, partial(judge_round, ctx, role, stepped))

    async def _unless_stopped(self, leading: Awaitable[T]) -> T:
        """Return the result of `leading`. A stop raises Stopped, unless the round must end for a closing one."""
        task = asyncio.ensure_future(leading)
        try:
            with suppress(Stopped):
                return await until_stopped(self.ctx.stop, asyncio.shield(task))
            if not _has_unsent(self.ctx):
                raise Stopped
            return await self._within_a_minute(task)
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    async def _within_a_minute(self, leading: Awaitable[T]) -> T:
        """Return the result of `leading`. Raises Stopped a minute after the first call.

        That call first saves the last round, because a second Ctrl-C ends the program at once.
        """
        ctx = self.ctx
        if self.deadline == math.inf:
            self.deadline = asyncio.get_running_loop().time() + LEAVING_SECONDS
            if self.judged is not None:
                await self.judged
            await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
        try:
            async with asyncio.timeout_at(self.deadline) as limit:
                return await leading
        except TimeoutError:
            if not limit.expired():
                raise
            self.observer.notice(f"{_UNSENT}: they have not arrived within {LEAVING_SECONDS:g} s")
            raise Stopped from None


def _has_unsent(ctx: RunContext) -> bool:
    """Whether a connected miner holds local steps that the model lacks, and this validator may still collect them."""
    return ctx.collector.may_order and any(miner.hotkey in ctx.workload.unsent for miner in ctx.collector.miners)


def _recall_names(names: Mapping[Hotkey, str], observer: Observer) -> None:
    """Report the stored names in their order, whichever miners were the first to connect after a restart."""
    for hotkey, name in names.items():
        observer.named(hotkey, "")
        observer.named(hotkey, name)


async def _say_stopping(ctx: RunContext, observer: Observer) -> None:
    await ctx.stop.wait()
    observer.announce("stopping: saving the last finished round, please wait")
    if _has_unsent(ctx):
        observer.announce("collecting the miners' last steps, within a minute; Ctrl-C again leaves at once")


def _best(ctx: RunContext) -> Best | None:
    """Return the best evaluation so far, if it can end the run."""
    return ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None


def _may_stall(ctx: RunContext, at: Position) -> bool:
    """Whether the evaluation of a round could end the run, so that no further orders should leave before it."""
    best = _best(ctx)
    return best is not None and best.later + 1 >= ctx.config.run.patience and is_evaluated(ctx, at)


def _report_stall(ctx: RunContext, observer: Observer) -> bool:
    """If the held-out loss has stopped falling, say so and return True."""
    best = _best(ctx)
    if best is None or not has_stalled(best, ctx.config.run.patience):
        return False
    observer.announce(stalled_notice(best))
    return True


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
        await _suggest_sharing(ctx, len(record.miners), observer)
    return record


def _may_share_gpu(ctx: RunContext) -> bool:
    """Whether the validator has a GPU, and lists only miners on its machine. `train` places its miners itself."""
    if ctx.training.weights.device.type != "cuda" or ctx.directory.direct or ctx.config.axons.own or not ctx.timed:
        return False
    return bool(ctx.config.axons.addresses) and all(address.loopback for address in addresses_of(ctx.config))


async def _suggest_sharing(ctx: RunContext, miners: int, observer: Observer) -> None:
    device = ctx.training.weights.device
    would_gain = miners <= _MAX_SHARING
    if would_gain and _may_share_gpu(ctx) and await off_loop(has_room_for_miner, ctx.config, device):
        observer.notice(
            f"{device} has room for a miner too: start a further one with --device {device}, on a port of --axons; "
            "sharing a GPU is untested on a real card"
        )


def _announce(ctx: RunContext, done: int, observer: Observer) -> None:
    """Report a learning rate that jumps, and whether the run is done or goes on."""
    config, tokens = ctx.config, ctx.workload.tokens
    if is_over(config, Position(done, tokens)):
        ended = f"{tokens:,} tokens are trained, --tokens is {config.tokens:,}"
        if config.epochs and tokens >= config.epochs * ctx.corpus.training_tokens():
            ended = f"{tokens:,} tokens are trained, --epochs is {config.epochs:g}"
        ended = f"round {done} is done, --rounds is {config.rounds}" if 0 < config.rounds <= done else ended
        observer.notice(f"nothing to do: {ended}; a higher one continues, another --run.dir starts a new run")
        return
    if _report_stall(ctx, observer):
        return
    earlier = ctx.directory.earlier_settings(config) if done else None
    if earlier and (line := rate_notice(config, earlier, Position(done + 1, tokens, tokens // done))):
        observer.notice(line)
    observer.waiting("training" if ctx.training.is_direct else "looking for miners")
