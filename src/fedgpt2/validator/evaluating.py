"""Measure the validation loss of a running validator, and keep the best weights."""

import time

from msgspec import structs

from fedgpt2.event_loop import Stopped, off_loop, until_stopped
from fedgpt2.reporting.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.text import loss as loss_text
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.plan.schedule import Position, evaluation_due
from fedgpt2.validator.round_state import RoundState

__all__ = ["evaluate_latest", "evaluate_round"]

_SAMPLE_SECONDS = 60.0  # between two texts that the model writes, if the device could train meanwhile


async def evaluate_round(ctx: RunContext, now: RoundState) -> tuple[float | None, str | None]:
    """If it is due, compute the validation loss, keep the weights if they are the best, and let the model write a text.

    Returns None for both otherwise, or if stopped. Where the same device also trains, both are done more rarely.
    """
    if ctx.stop.is_set() or not evaluation_due(ctx.config, now.position, ctx.first_pass):
        return None, None
    evaluation = ctx.training.evaluation
    best = ctx.training.best
    try:
        if best:
            comparing = now.work("evaluate", best.compare, now.position, ctx.report, ctx.training.optimizer.steps)
            loss, state = await until_stopped(ctx.stop, comparing)
            await now.work("evaluate", best.keep, state)
        else:
            loss = await until_stopped(ctx.stop, now.work("evaluate", evaluation.loss, ctx.report))
    except Stopped:
        return None, None
    if ctx.directory.direct and time.monotonic() < ctx.sampled_at + _SAMPLE_SECONDS:
        return loss, None
    sample = await now.work("evaluate", evaluation.sample, ctx.corpus.tokenizer, ctx.report)
    ctx.sampled_at = time.monotonic()
    return loss, sample


async def evaluate_latest(ctx: RunContext, observer: Observer) -> None:
    """After a stop, let the weights of the last round compete for the best, unless they already have.

    Call it after they are saved, so that a second Ctrl-C loses nothing. It does not count towards `--run.patience`.
    """
    training = ctx.training
    best = training.best
    at = Position(await off_loop(ctx.directory.ledger.last_round), ctx.workload.tokens)
    if best is None or best.evaluated_tokens == at.after:
        return
    if at.round in await off_loop(read_stop_losses, ctx.directory.ledger):
        return
    observer.announce(f"round {at.round} is saved; evaluating its weights (Ctrl-C skips that and the export)")
    loss, state = await off_loop(best.compare, at, ctx.report, training.optimizer.steps)
    observer.announce(f"the weights after round {at.round} have a validation loss of {loss_text(loss)}")
    observer.evaluated_at_stop(at.round, loss)
    await off_loop(best.keep, structs.replace(state, later=max(0, state.later - 1)))
    await off_loop(ctx.directory.save_last, training, ctx.config.checkpoint.keep, again=True)
    await off_loop(store_stop_loss, ctx.directory.ledger, at.round, loss)
