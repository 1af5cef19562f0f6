"""The end of a run, whatever its cause: `end_run` shows all duties in order.

    duty                     length       early stop      signal                       outage, takeover
    save, store the cause    yes          yes             yes                          yes
    collect unsent steps     last round   closing round   closing round, in a minute   no
    settle exact checks      last round   closing round   only fetches their states    no
    evaluate                 last round   yes             if it keeps best weights     no
    export, deliver          yes          yes             yes                          no
    pay out all credit       yes          yes             no                           no

The first two causes finish the run: its command then trains no further, and only does the duties that a kill or a
signal has cut short. After the other causes, the command resumes the run, and a skipped duty waits for its next end.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from fedgpt2.event_loop import Stop, Stopped, off_loop, until_stopped
from fedgpt2.reporting.ledger.stored_end import EndCause, StoredEnd, complete_end, read_end, record_end
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.exact_checks import fetch_states
from fedgpt2.validator.judging import evaluate_latest
from fedgpt2.validator.plan.schedule import Position, is_over, stops_early
from fedgpt2.validator.step.best import has_stalled

__all__ = ["LastRounds", "Recipients", "cause_at_start", "end_run"]


class LastRounds(Protocol):
    """The rounds of a run that is about to end."""

    is_over: bool  # whether they have reached the run's length
    time_up: Stop  # is set a minute after a signal

    async def await_commit(self) -> None:
        """Wait until the last round that has taken its step is committed."""

    async def close(self, end: StoredEnd) -> bool:
        """Play the closing round, if the `end` needs one. Return False if it was given up because of `time_up`."""


@dataclass(kw_only=True)
class Recipients:
    """Those who get something when a run ends, in the order of these methods. A simulation has none."""

    keeps_run: bool = False  # whether anybody needs a last checkpoint; a temporary directory has no use for one

    async def export(self, *, is_finished: bool) -> None:
        """Write the model for the operator. `ctx.training` may be gone afterwards."""

    async def deliver(self, *, is_finished: bool) -> None:
        """Tell the miners of the end, and send them the model if the operator shares it."""

    async def pay(self, *, is_finished: bool) -> None:
        """Disconnect the miners, and pay out a finished run's credit on its subnet."""


async def end_run(
    ctx: RunContext, cause: EndCause, rounds: LastRounds, recipients: Recipients, observer: Observer
) -> bool:
    """Do the duties of an end with this `cause`, and return whether the run is finished."""
    ctx.ending = cause
    ledger = ctx.directory.ledger

    # a scheduler kills soon after its signal; a running evaluation has seen that signal, and ends with its next layer
    await rounds.await_commit()
    await _save(ctx, recipients)
    end = await off_loop(record_end, ledger, cause, ctx.config.run.patience)
    if cause in (EndCause.OUTAGE, EndCause.TAKEOVER):
        return False

    # only a round can add the miners' unsent steps to the model, and the results of checks to their credit
    is_closed = await rounds.close(end)
    await _save(ctx, recipients)
    await fetch_states(ctx, rounds.time_up, observer.announce)
    if not ctx.collector.may_order:
        return False
    if rounds.is_over:
        end = replace(end, cause=EndCause.LENGTH)
    is_finished = is_closed and (rounds.is_over or cause.finishes)
    if is_finished:
        await off_loop(ctx.directory.reveal_key)

    # the export precedes all that waits for other machines, so that giving those up loses nothing
    with suppress(Stopped):
        await evaluate_latest(ctx, observer)
    if ctx.stop.repeated.is_set():
        return False
    await recipients.export(is_finished=is_finished)
    if is_finished:
        await off_loop(complete_end, ledger, end)
        with suppress(Stopped):
            await until_stopped(ctx.stop, ctx.listener.finish())
    await recipients.deliver(is_finished=is_finished)

    # last, because the chain takes some epochs
    await recipients.pay(is_finished=is_finished)
    return is_finished


def cause_at_start(ctx: RunContext, done: int) -> EndCause | None:
    """Return why a run trains no further than round `done` with its present settings; None if it does. Blocking."""
    config = ctx.config
    if is_over(config, Position(done, ctx.workload.tokens)):
        return EndCause.LENGTH
    if not stops_early(config):
        return None
    end = read_end(ctx.directory.ledger)
    if end and end.cause is EndCause.EARLY_STOP and config.run.patience <= end.patience:
        return EndCause.EARLY_STOP  # whatever the evaluation after its closing round has found
    if end and end.cause is EndCause.SIGNAL:
        return None  # likewise
    best = ctx.training.best.state if ctx.training.best else None
    return EndCause.EARLY_STOP if has_stalled(best, config.run.patience) else None


async def _save(ctx: RunContext, recipients: Recipients) -> None:
    if recipients.keeps_run:
        await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
