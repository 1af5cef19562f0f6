"""The end of a run, whatever its cause: `end_run` shows all duties in order.

    duty                     length       early stop      signal                       outage, takeover
    save, store the cause    yes          yes             yes                          yes
    collect unsent steps     last round   closing round   closing round, in a minute   no
    settle exact checks      last round   closing round   only fetches their states    no
    evaluate                 last round   yes             if it keeps best weights     no
    export, deliver          yes          yes             yes                          no
    pay out all credit       yes          yes             no                           no

The first two causes finish the run, and so does the demo's time: its command then trains no further, and only does the
duties that a kill or a signal has cut short. After the other causes, the command resumes the run, and a skipped duty
waits for its next end.
"""

from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.stored_end import EndCause, RunEnd, StoredEnd, complete_end, record_end, store_outcome
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.mode import Turn
from fedgpt2.validator.run_summary import run_end


class LastRounds(Protocol):
    """The rounds of a run that is about to end."""

    turn: Turn

    async def await_commit(self) -> None:
        """Wait until the last round that has taken its step is committed."""

    async def close(self, end: StoredEnd) -> bool:
        """Play the closing round, if the `end` needs one. Return False if it was given up because the time is up."""


@dataclass(kw_only=True)
class Recipients:
    """Those who get something when a run ends, in the order of these methods. A simulation has none."""

    keeps_run: bool = False  # whether anybody needs a last checkpoint; a temporary directory has no use for one

    async def export(self, *, is_finished: bool) -> str:
        """Write the model for the operator, and return its folder, if any. `ctx.training` may be gone afterwards."""
        return ""

    async def deliver(self, *, is_finished: bool) -> None:
        """Tell the miners of the end, and send them the model if the operator shares it."""

    async def pay(self, outcome: RunEnd, *, is_finished: bool) -> None:
        """Disconnect the miners, report the `outcome`, and pay out a finished run's credit on its subnet."""


async def end_run(
    ctx: RunContext, cause: EndCause, rounds: LastRounds, recipients: Recipients, observer: Observer
) -> bool:
    """Do the duties of an end with this `cause`, and return whether the run is finished."""
    ctx.ending.begin(cause)
    ledger = ctx.directory.ledger

    # a scheduler kills soon after its signal; a running evaluation has seen that signal, and ends with its next layer
    await rounds.await_commit()
    await _save(ctx, recipients)
    end = await off_loop(record_end, ledger, cause, ctx.config.run.patience)
    await off_loop(store_outcome, ledger, await _outcome(ctx, ctx.ending.true_cause(cause)))
    if cause in (EndCause.OUTAGE, EndCause.TAKEOVER):
        return False

    # only a round can add the miners' unsent steps to the model, and the results of checks to their credit
    is_closed = await rounds.close(end)
    await _save(ctx, recipients)
    await ctx.uploads.complete_before_leaving(rounds.turn.time_up, observer.announce)
    if not ctx.collector.may_order:
        return False
    if rounds.turn.is_over:
        end = replace(end, cause=EndCause.LENGTH)
    is_finished = is_closed and (rounds.turn.is_over or cause.finishes)
    if is_finished:
        await off_loop(ctx.directory.reveal_key)

    # the export precedes all that waits for other machines, so that giving those up loses nothing
    with suppress(Stopped):
        await ctx.validation.at_end(ctx.directory, ctx.workload.tokens, ctx.stop, observer)
    if ctx.stop.repeated.is_set():
        return False
    outcome = await _outcome(ctx, end.cause if is_finished else ctx.ending.true_cause(EndCause.SIGNAL))
    outcome = replace(outcome, model=await recipients.export(is_finished=is_finished))
    outcome = await off_loop(store_outcome, ledger, outcome)
    if is_finished:
        await off_loop(complete_end, ledger, end)
        with suppress(Stopped):
            await until_stopped(ctx.stop, ctx.listener.finish())
    await recipients.deliver(is_finished=is_finished)

    # last, because the chain takes some epochs
    await recipients.pay(outcome, is_finished=is_finished)
    return is_finished


async def _outcome(ctx: RunContext, cause: EndCause) -> RunEnd:
    return await off_loop(run_end, ctx.directory, ctx.training, ctx.ranking.table, cause)


async def _save(ctx: RunContext, recipients: Recipients) -> None:
    if recipients.keeps_run:
        await off_loop(ctx.directory.save_last, ctx.training, ctx.config.checkpoint.keep)
