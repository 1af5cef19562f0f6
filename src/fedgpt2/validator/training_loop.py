"""Run rounds until the run is over or the program is told to stop; report each round."""

import asyncio
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import partial

from fedgpt2.errors import CorpusError, NoMinersError, Reason
from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.model.hardware import trim_heap_if_due
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.logs.short_answers import has_short_answers
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.direct.switch import Switch
from fedgpt2.validator.leading import Judged
from fedgpt2.validator.miners.outage import FIRST_PAUSE, NoGradientError, NoQuorumError, Outage, attempt_after_refusal
from fedgpt2.validator.plan.schedule import Position, evaluation_due, is_over, stops_early
from fedgpt2.validator.round import judge_round, lead_round, take_step
from fedgpt2.validator.round_state import PendingRound, RoundState
from fedgpt2.validator.run.notices import Watch, rate_notice, stalled_notice
from fedgpt2.validator.step.best import has_stalled
from fedgpt2.validator.step.checkpoint_state import Best
from fedgpt2.validator.step.update import SkipReason

__all__ = ["run_rounds"]


async def run_rounds(
    ctx: RunContext, done: int, observer: Observer, *, first_pause: float = FIRST_PAUSE, switch: Switch | None = None
) -> int | None:
    """Run the rounds after round `done`; returns None once `--rounds`, `--tokens` or `--run.patience` end the run.

    If told to stop, it returns the number of the next round. A round in progress is then abandoned, unless its
    optimizer step was already taken. `first_pause`: seconds before a round that failed is first tried again.
    With a `switch`, the rounds are direct ones while no other machine takes part.
    """
    attempt = await off_loop(ctx.directory.ledger.attempt)
    over = is_over(ctx.config, Position(done, ctx.workload.tokens)) or has_stalled(_best(ctx), ctx.config.run.patience)
    number = done + 1
    judged = None
    watch = Watch(ctx.config, observer, short_answers=await off_loop(has_short_answers, ctx.corpus))
    _recall_names(await off_loop(ctx.directory.ledger.names), observer)
    _announce(ctx, done, observer)
    saying = asyncio.create_task(_say_saving(ctx.stop, observer))
    outage = None
    try:
        while not over:
            began, stepped = time.monotonic(), ctx.training.optimizer.steps > 0
            outage = outage or Outage(
                ctx.config, observer.notice, began=began, stepped=stepped, first_pause=first_pause
            )
            direct = await switch.direct_round(number, attempt, judged, outage) if switch else None
            pending = direct or await _next_round(ctx, number, attempt, judged, outage)
            record = pending.record
            stale = any(each.reason == Reason.STALE_ORDER for each in record.miners)
            attempt = await _raised(ctx, attempt_after_refusal(record.attempt)) if stale else record.attempt
            over = is_over(ctx.config, pending.position)
            may_stall = _may_stall(ctx, pending.position)
            judged = asyncio.create_task(_judge(ctx, pending, watch))
            no_quorum = NoQuorumError(record) if record.reason == SkipReason.TOO_FEW else None
            del direct, pending  # they refer to buffers that the `switch` may have to free
            if not ctx.config.round.overlap or over or may_stall:
                await judged
                over = over or _report_stall(ctx, observer)
            number += 1
            if no_quorum and not over and ctx.timed:
                pause = outage.pause_after(no_quorum, now=time.monotonic(), miners=ctx.collector.expected)
                await until_stopped(ctx.stop, asyncio.sleep(pause))
            else:
                outage = None
            if ctx.stop.is_set() and not over:
                raise Stopped
    except Stopped:
        return number
    finally:
        try:
            if judged is not None:
                await judged
        finally:
            saying.cancel()
    with suppress(Stopped):
        await until_stopped(ctx.stop, ctx.listener.finish())
    await off_loop(ctx.directory.reveal_key)
    return None


def _recall_names(names: Mapping[Hotkey, str], observer: Observer) -> None:
    """Report the stored names in their order, whichever miners were the first to connect after a restart."""
    for hotkey, name in names.items():
        observer.named(hotkey, "")
        observer.named(hotkey, name)


async def _say_saving(stop: Stop, observer: Observer) -> None:
    await stop.wait()
    observer.announce("stopping: saving the last finished round, please wait")


def _best(ctx: RunContext) -> Best | None:
    """Return the best evaluation so far, if it can end the run."""
    return ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None


def _may_stall(ctx: RunContext, at: Position) -> bool:
    """Whether the evaluation of a round could end the run, so that no further orders should leave before it."""
    best = _best(ctx)
    return (
        best is not None
        and best.later + 1 >= ctx.config.run.patience
        and evaluation_due(ctx.config, at, ctx.first_pass)
    )


def _report_stall(ctx: RunContext, observer: Observer) -> bool:
    """If the held-out loss has stopped falling, say so and return True."""
    best = _best(ctx)
    if best is None or not has_stalled(best, ctx.config.run.patience):
        return False
    observer.announce(stalled_notice(best))
    return True


async def _next_round(
    ctx: RunContext, number: int, attempt: int, judged: Judged | None, outage: Outage
) -> PendingRound:
    """Run a round, including its step. If text, miners or gradients are missing, try again while `outage` allows it."""
    failed = False
    while True:
        now = RoundState(number, attempt)
        try:
            role, decided = await until_stopped(ctx.stop, lead_round(ctx, now, judged, everyone=failed))
        except (CorpusError, NoGradientError, NoMinersError) as error:
            if judged is not None and judged.done():
                judged.result()  # raises if it was the round before that failed, which cannot be repeated
            failed = True
            pause = outage.pause_after(error, now=time.monotonic(), miners=ctx.collector.expected)
            await until_stopped(ctx.stop, asyncio.sleep(pause))
            if isinstance(error, NoGradientError):
                attempt = await _raised(ctx, await _next_attempt(ctx, number, attempt, error))
        else:
            stepped = await take_step(ctx, role, decided)
            return PendingRound(now, stepped.record, stepped.position, partial(judge_round, ctx, role, stepped))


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


async def _judge(ctx: RunContext, pending: PendingRound, watch: Watch) -> RoundRecord:
    """Do the rest of a round (ranking, evaluation, commit), and report it."""
    pending.now.begin_judgement(overlap=ctx.config.round.overlap)
    record = await pending.commit()
    watch.round_done(record)
    await off_loop(trim_heap_if_due, record.round)
    return record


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
