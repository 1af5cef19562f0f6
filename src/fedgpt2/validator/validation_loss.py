"""Measure the validation loss when it is due: before the first step, after some rounds, and at the end of the run."""

import time

from msgspec import structs

from fedgpt2.event_loop import Stop, Stopped, off_loop
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.observe.formatting import loss as loss_text
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.run.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.run.ledger.stored_end import EndCause
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.plan.schedule import Position, evaluation_due, is_over, stops_early
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.best_weights import has_stalled

_SAMPLE_SECONDS = 60.0  # between two texts that the model writes, if the device could train meanwhile
_SAMPLE_SHARE = 0.01  # of the time, at most


def is_evaluated(ctx: RunContext, at: Position) -> bool:
    """Whether the validator measures the validation loss after the round `at`, the last one that was noted."""
    machines = 1 if ctx.training.is_direct else max(1, len(ctx.workload.current))
    return len(ctx.report) > 0 and evaluation_due(ctx.lengthened, at, ctx.first_pass, machines)


def initial_loss(ctx: RunContext, stop: Stop | None = None) -> float | None:
    """Return the validation loss before the first step. A trained model's weights compete for the export. Blocking."""
    training = ctx.training
    if not len(ctx.report):
        return None
    if training.best and ctx.config.model.init:
        return training.best.begin(ctx.report, stop)
    return training.evaluation.loss(ctx.report, stop)


async def evaluate_round(ctx: RunContext, now: RoundState, record: RoundRecord, at: Position) -> RoundRecord:
    """If it is due, add the validation loss and a text by the model to `record`, and keep the best weights.

    It is not due after a signal, nor after an early stop (see `evaluate_latest`). Where the same device also trains,
    the model writes more rarely, but always after the last round.
    """
    if ctx.stop.is_set() or ctx.ending.cause is EndCause.EARLY_STOP or not is_evaluated(ctx, at):
        return record
    training = ctx.training
    evaluation = training.evaluation
    try:
        if best := training.best:
            loss, state = await now.work("evaluate", best.compare, at, ctx.report, training.optimizer.steps, ctx.stop)
            await now.work("evaluate", best.keep, state)
        else:
            loss = await now.work("evaluate", evaluation.loss, ctx.report, ctx.stop)
    except Stopped:
        return record
    tokenizer = ctx.corpus.tokenizer
    record = structs.replace(record, val_loss=loss, val_bits_per_byte=tokenizer.bits_per_byte(loss, ctx.report.targets))
    if ctx.directory.direct and time.monotonic() < evaluation.next_sample and not _is_last(ctx, at):
        return record
    began = time.monotonic()
    sample = await now.work("evaluate", evaluation.sample, tokenizer, ctx.report)
    evaluation.next_sample = began + max(_SAMPLE_SECONDS, (time.monotonic() - began) / _SAMPLE_SHARE)
    return structs.replace(record, sample=sample)


def _is_last(ctx: RunContext, at: Position) -> bool:
    """Whether the run ends with the round `at`, which is evaluated."""
    best = ctx.training.best.state if ctx.training.best and stops_early(ctx.config) else None
    return is_over(ctx.lengthened, at) or has_stalled(best, ctx.config.run.patience)


async def evaluate_latest(ctx: RunContext, observer: Observer) -> None:
    """At the end of a run, evaluate the last round's weights and let them compete for the best, unless they have.

    If their average was the better in the last evaluation, only that is measured.
    Call it after they are saved, so that a second Ctrl-C loses nothing. It does not count towards `--run.patience`.
    Raises Stopped if the signal is repeated.
    """
    training = ctx.training
    best = training.best
    ledger = ctx.directory.ledger
    last = await off_loop(lambda: next(ledger.newest(), None)) if len(ctx.report) else None
    if last is None or last.val_loss is not None or last.round in await off_loop(read_stop_losses, ledger):
        return
    if best and best.evaluated_tokens == ctx.workload.tokens:  # the rounds since were void
        return
    if best is None and ctx.stop.is_set():  # the loss would decide nothing, so nobody should wait for it
        return
    hint = " (Ctrl-C skips that and the export)" if ctx.stop.is_set() else ""
    observer.announce(f"round {last.round} is saved; evaluating its weights{hint}")
    # The lead of the average grows with the steps, so nobody should wait for the loss of the other weights.
    is_averaged = bool(best and best.prefers_average)
    if best:
        at = Position(last.round, ctx.workload.tokens)
        if is_averaged:
            loss, state = await off_loop(best.compare_average, at, ctx.report, ctx.stop.repeated)
        else:
            loss, state = await off_loop(best.compare, at, ctx.report, training.optimizer.steps, ctx.stop.repeated)
        await off_loop(best.keep, structs.replace(state, later=max(0, state.later - 1)))
        await off_loop(ctx.directory.save_last, training, ctx.config.checkpoint.keep, again=True)
    else:
        loss = await off_loop(training.evaluation.loss, ctx.report, ctx.stop.repeated)
    await off_loop(store_stop_loss, ledger, last.round, loss)
    weights = "averaged weights" if is_averaged else "weights"
    observer.announce(f"the {weights} after round {last.round} have a validation loss of {loss_text(loss)}")
    observer.evaluated_at_stop(last.round, loss)
