"""Run rounds until `--rounds` are done or the program is told to stop, and report each round to the observer."""

import asyncio
import time

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import CorpusError, Culprit, NoMinersError, Reason
from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.model.hardware import trim_heap_if_due
from fedgpt2.observe.observer import Observer
from fedgpt2.observe.text import many
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.outage import NoGradientError, Outage, attempt_after_refusal
from fedgpt2.validator.round import Judged, judge_round, take_step, train_round
from fedgpt2.validator.round_state import Round

__all__ = ["run_rounds"]

_MAX_COMPLAINTS = 8  # largest number of failures reported after a round; further ones are reported if they happen again
_SLOW_SECONDS, _SLOW_SHARE = 5.0, 1 / 3  # transfers are slow if they take more than 5 s and a third of the round
_FEWER_BYTES = "--codec.update int4 --codec.gradient int4 sends about an eighth of the bytes (docs/communication.md)"
_LINK_FAILED = ("unreachable", "timed_out", "cut_off")  # no notice here: the collector reports unreachable miners


async def run_rounds(ctx: RunContext, done: int, observer: Observer) -> int | None:
    """Run the rounds after round `done`; returns None once `--rounds` are done.

    If told to stop, it returns the number of the next round. A round in progress is then abandoned, unless its
    optimizer step was already taken.
    """
    attempt, last = await off_loop(ctx.directory.ledger.attempt), ctx.config.rounds
    number, watch, judged = done + 1, _Watch(ctx.config, observer), None
    _announce(ctx, done, observer)
    try:
        while not last or number <= last:
            now = await _next_round(ctx, number, attempt, observer, judged)
            stale = any(each.reason == Reason.STALE_ORDER for each in now.miners())
            attempt = await _raised(ctx, attempt_after_refusal(now.attempt)) if stale else now.attempt
            judged = asyncio.create_task(_judge(ctx, now, watch))
            if not ctx.config.round.overlap or number == last:
                await judged
            number += 1
            if ctx.stop.is_set() and number <= (last or number):
                raise Stopped
    except Stopped:
        return number
    finally:
        if judged is not None:
            await judged
    await off_loop(ctx.directory.reveal_key)
    return None


async def _next_round(ctx: RunContext, number: int, attempt: int, observer: Observer, judged: Judged | None) -> Round:
    """Run a round, including its step. If text, miners or gradients are missing, try again while `Outage` allows it."""
    began = time.monotonic()
    outage: Outage | None = None
    while True:
        try:
            trained = train_round(ctx, number, attempt, judged, everyone=outage is not None)
            now = await until_stopped(ctx.stop, trained)
        except (CorpusError, NoGradientError, NoMinersError) as error:
            if judged is not None and judged.done():
                judged.result()  # raises if it was the round before that failed, which cannot be repeated
            outage = outage or Outage(ctx, observer, began)
            await outage.wait(error)
            if isinstance(error, NoGradientError):
                attempt = await _raised(ctx, error.next_attempt(attempt))
        else:
            await take_step(ctx, now)
            return now


async def _raised(ctx: RunContext, attempt: int) -> int:
    """Store the attempt number of the next orders and return it: after a restart, miners would refuse a lower one."""
    await off_loop(ctx.directory.ledger.set_meta, {"attempt": str(attempt)})
    return attempt


async def _judge(ctx: RunContext, now: Round, watch: "_Watch") -> RoundRecord:
    """Run `judge_round` (ranking, evaluation, commit), and report the round."""
    now.begin_judgement(overlap=ctx.config.round.overlap)
    record = await judge_round(ctx, now)
    watch.round_done(record)
    await off_loop(trim_heap_if_due, now.number)
    return record


def _announce(ctx: RunContext, done: int, observer: Observer) -> None:
    """Report how many old rounds were ranked again, if any; then report whether the run is done or looks for miners."""
    if again := ctx.ranking.reranked:
        observer.notice(f"{many(again, 'round')} ranked by another revision of the rule: ranked again by this one")
    last = ctx.config.rounds
    if last and done >= last:
        way_on = "a higher one continues, another --run.dir starts a new run"
        observer.notice(f"nothing to do: round {done} is done, --rounds is {last}; {way_on}")
    else:
        observer.waiting("looking for miners")


class _Watch:
    """Reports each round, and writes notices.

    A notice says that the aggregation rule has changed, why a miner's work failed (each reason once for each miner), or
    that transfers are slow (once).
    """

    def __init__(self, config: ValidatorConfig, observer: Observer) -> None:
        self._rule = config.aggregation.rule
        self._advise = (config.codec.update, config.codec.state, config.optimizer.local_steps) == ("none", "fp32", 0)
        self._observer = observer
        self._told: set[tuple[str, str]] = set()

    def round_done(self, record: RoundRecord) -> None:
        """Report a round, and write the notices for it."""
        self._observer.round_done(record)
        for line in self._complaints(record):
            self._observer.notice(line)
        if record.rule != self._rule:
            self._rule = record.rule
            count = many(len(record.miners), "miner")
            self._observer.notice(f"aggregated by {record.rule} from round {record.round} on: {count} at work")
        seconds = record.seconds
        if self._advise and seconds.send + seconds.receive > max(_SLOW_SECONDS, _SLOW_SHARE * seconds.total):
            self._advise = False
            share = (seconds.send + seconds.receive) / seconds.total
            self._observer.notice(f"transfers took {share:.0%} of round {record.round}; {_FEWER_BYTES}")

    def _complaints(self, record: RoundRecord) -> list[str]:
        lines: dict[tuple[str, str], str] = {}
        for miner in record.miners:
            key = (miner.axon, miner.reason or "")
            told = miner.fault == Culprit.VALIDATOR or miner.reason in _LINK_FAILED or key in self._told
            if miner.status == "failed" and miner.detail and not told:
                lines[key] = f"{miner.axon}: {miner.reason}: {miner.detail}"
        shown = list(lines)[:_MAX_COMPLAINTS]
        self._told.update(shown)
        return [lines[key] for key in shown]
