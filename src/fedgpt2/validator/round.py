"""Run a round: the three functions below show all its steps in order.

`train_round` prepares the optimizer step and leaves the weights as they are, so it may be cancelled at any await.
`take_step` takes the step. `judge_round` ranks the miners, evaluates the weights and commits the round to the ledger,
while the miners already compute the next one. `take_step` and `judge_round` must not be cancelled. Blocking work
(tensors, text, disk) runs in a thread, through `RoundState.work`.

Defences against hostile miners: `admission` lists the checks before a contribution is admitted, `step` those after it.

A round without an admitted gradient ends before the step and is not committed.
"""

from asyncio import Future
from collections.abc import Awaitable
from dataclasses import replace
from functools import partial

from fedgpt2.aggregation.pipeline import fewest, quorum
from fedgpt2.event_loop import Stopped, beside, off_loop, until_stopped
from fedgpt2.ledger.ledger import Admission
from fedgpt2.link.base import OrderResult
from fedgpt2.plan.schedule import Position, evaluation_due, local_steps, server_rate
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.ranking.table import Table, advance, distrusted, encode_ranks
from fedgpt2.types import Digest
from fedgpt2.validator.admission import admit
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.membership import Suspensions, assign_slots
from fedgpt2.validator.outage import NoGradientError
from fedgpt2.validator.planning import plan_for
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.scoring import draw_scoring, measure
from fedgpt2.validator.step import aggregate, apply_step, prepare_step, try_step
from fedgpt2.validator.summary import summary_after
from fedgpt2.validator.time_limit import WaitLimit

__all__ = ["judge_round", "take_step", "train_round"]

Judged = Future[RoundRecord]
"""A running `judge_round`; its result is the record of the round."""


async def train_round(
    ctx: RunContext, number: int, attempt: int, judged: Judged | None = None, *, everyone: bool = False
) -> RoundState:
    """Collect, admit and aggregate the contributions; find a learning rate whose step does not raise the loss much.

    `judged`: the `judge_round` of the round before, which may still be running; `everyone`: also ask the miners that
    are excluded for some rounds because they were late or missing. Raises a SetupError, such as NoMinersError or
    NoGradientError; the round is then not committed.
    """
    config, training = ctx.config, ctx.training

    # select miners; each gets a slot, which decides the pages of text that it trains on
    present = await ctx.collector.present(config.round.min_miners)
    now = RoundState(number, attempt)
    suspensions = Suspensions() if everyone else ctx.suspensions
    miners = await now.work("snapshot", assign_slots, config, ctx.directory.ledger, suspensions, present, number)

    # size each order by the miner's speed; encode the weights once for all miners; write the orders
    now.plan = await now.work("snapshot", plan_for, ctx, number, miners)
    planned = Position(number, ctx.workload.tokens, sum(now.plan.windows.values()) * ctx.corpus.manifest.seq_len)
    now.snapshot = await now.work("snapshot", training.snapshot, lacks_bf16=any(m.lacks_bf16 for m, _ in miners))
    mirror = await ctx.mirror.publish(now.snapshot.blobs) if ctx.mirror else ""
    about = (number, attempt, now.snapshot.model, now.snapshot.refs, miners, local_steps(config, planned))
    orders = await now.work("snapshot", ctx.orders.write, *about, now.plan.windows, mirror)
    blobs = {Digest(blob.ref.digest): blob for blob in (*now.snapshot.blobs, ctx.orders.manifest)}

    # send all orders at once; collect until enough miners have answered (the quorum) or the time is up (`time_limit`)
    unsteady = ctx.suspensions.unsteady(present)
    left_out = unsteady.difference(issued.miner.hotkey for issued in orders)
    enough = quorum(config.aggregation.rule, len(orders), config.round.quorum, len(left_out))
    least = partial(fewest, config.aggregation.rule, len(orders) + len(left_out))
    limit = WaitLimit(config.round.deadline, enough, unsteady, least, now.plan.record.seconds or 0.0)
    received = await _collected(now, ctx.collector.collect(orders, blobs, limit), judged)

    # admit contributions; store their digests before the step
    doubted = distrusted(ctx.ranking.table, [each.issued.miner.hotkey for each in received])
    lease = ctx.directory.buffers.lease
    now.results = await now.work("admit", admit, received, config.limits, lease, doubted, training=training)
    admitted = [Admission(each.hotkey, each.issued.work_id, each.digest, each.issued.tokens) for each in now.admitted]
    await now.work("admit", ctx.directory.ledger.admit, number, attempt, admitted)

    # measure the loss on windows of text that nobody could know before the admitted contributions were stored. This is
    # also done if there are none: if the model has diverged, the run ends here, because asking again would not help
    now.scoring = await now.work("gate", draw_scoring, ctx, number, [each.digest for each in admitted])
    if not now.admitted:
        raise NoGradientError(number, now.results)
    if number == 1:
        now.initial_val_loss = await now.work("evaluate", training.evaluation.loss, ctx.report)

    # aggregate by a rule that tolerates f hostile miners; f is a quarter of all miners, minus those refused for a fault
    now.combined = await now.work("aggregate", aggregate, ctx, number, now.results, unsteady)
    now.combined = await now.work("step", prepare_step, ctx, now.combined)

    # loss gate: lower the learning rate until the step raises the loss on the drawn windows little or not at all
    now.position = replace(planned, tokens=sum(each.tokens for each in admitted))
    now.lr = server_rate(config, now.position)
    now.gate = await now.work("gate", try_step, ctx, now.lr, now.combined, now.scoring.train_loss, now.scoring.windows)
    return now


async def take_step(ctx: RunContext, now: RoundState) -> None:
    """Take the optimizer step, or keep the weights and record why."""
    now.baseline = await now.work("step", ctx.training.keep_start)
    now.step = await now.work("step", apply_step, ctx, now.lr, now.combined, now.gate)
    now.model = await now.work("step", ctx.training.versions.digest)
    miners = now.miners()
    ctx.suspensions.add(now.number, now.step.reason, miners)
    ctx.workload.add(miners, now.clock.seconds())


async def judge_round(ctx: RunContext, now: RoundState) -> RoundRecord:
    """Measure the contributions, evaluate and save the weights if due, rank the miners, commit, and send receipts."""
    number, training = now.number, ctx.training
    measured = (now.admitted, now.combined, now.scoring, now.baseline)
    now.evidence = await now.work("rank", measure, ctx, number, *measured)
    if now.step.applied:
        await now.work("rank", training.recent.add, training.aggregate)
    now.val_loss, now.sample = await _evaluate(ctx, now)

    due = ctx.directory.checkpoint_due(number, ctx.config.checkpoint.every, training)
    checkpoint = await now.work("checkpoint", ctx.directory.save, number, now.attempt, training) if due else None
    table, record = await off_loop(advance, ctx.ranking.table, now.record())
    await _commit(ctx, record, checkpoint, table)
    ctx.ranking.table = table
    ctx.collector.deliver()
    return record


async def _collected(
    now: RoundState, collecting: Awaitable[list[OrderResult]], judged: Judged | None
) -> list[OrderResult]:
    """Return the results of the orders, once the round before is committed, too; the two times are kept apart."""

    async def timed() -> list[OrderResult]:
        received = await collecting
        now.clock.mark_collected([each.traffic for each in received])
        return received

    if judged is None:
        return await timed()
    received = await beside(judged, timed())
    now.clock.mark_waited(judged.result().seconds)
    return received


async def _commit(ctx: RunContext, record: RoundRecord, checkpoint: str | None, table: Table) -> None:
    """Commit the record, the ranking and new receipts, and remove delivered receipts, all in one transaction."""
    outbox = ctx.directory.outbox
    delivered = outbox.delivered()
    receipts = await off_loop(
        ctx.directory.commit,
        record,
        checkpoint,
        keep=ctx.config.checkpoint.keep,
        sender=ctx.orders.signer.hotkey,
        ranking=encode_ranks(table),
        summary=summary_after(ctx, table),
        delivered=delivered,
    )
    outbox.forget(delivered)
    outbox.add(receipts)


async def _evaluate(ctx: RunContext, now: RoundState) -> tuple[float | None, str | None]:
    """If it is due, compute the held-out loss and let the model write a text.

    Returns None for both otherwise, or if stopped.
    """
    if not evaluation_due(ctx.config, now.position):
        return None, None
    evaluation = ctx.training.evaluation
    try:
        loss = await until_stopped(ctx.stop, now.work("evaluate", evaluation.loss, ctx.report))
        return loss, await now.work("evaluate", evaluation.sample)
    except Stopped:
        return None, None
