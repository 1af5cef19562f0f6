"""The second half of a round, which runs while the miners compute the next: audit, evaluate, rank and commit.

`trust_of`, `note_round` and `note_chores` belong to the first half. They read and update what the validator knows.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from functools import partial

from msgspec import UNSET, structs
from msgspec.structs import replace

from fedgpt2.event_loop import Stop, Stopped, off_loop
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import Evidence, RoundRecord
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.reporting.observe.text import loss as loss_text
from fedgpt2.run.ledger.hash_chain import Signed
from fedgpt2.run.ledger.stop_losses import read_stop_losses, store_stop_loss
from fedgpt2.run.ledger.stored_end import EndCause
from fedgpt2.system.storage.mps import one_at_a_time
from fedgpt2.types import Hotkey, Trust, WorkId
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.budget import is_unaudited, trusts_friends
from fedgpt2.validator.audit.logs import is_exact
from fedgpt2.validator.audit.measuring import MeasuredRound
from fedgpt2.validator.audit.meters import measure
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.exact_checks import settle_checks
from fedgpt2.validator.miner_knowledge import Knowledge, summary_after
from fedgpt2.validator.plan.schedule import Position, evaluation_due, evaluation_tokens, is_over, stops_early
from fedgpt2.validator.ranking.table import (
    Table,
    advance,
    doubts_in,
    encode_ranks,
    pays_by_period,
    rule_named,
    trust_in,
)
from fedgpt2.validator.ranking.verified.account import period_by_rounds
from fedgpt2.validator.round_state import Aggregated, Decided, RoundState, Stepped
from fedgpt2.validator.step.evaluation import has_stalled

_FULL_TRUST = Trust(proven=True, history=1.0, is_host=True)
_SAMPLE_SECONDS = 60.0  # between two texts that the model writes, if the device could train meanwhile
_SAMPLE_SHARE = 0.01  # of the time, at most


def trust_of(ctx: RunContext, miners: Collection[ConnectedMiner]) -> Mapping[Hotkey, Trust] | None:
    """Return what audits have shown of the `miners`; None if the run's aggregation does not follow verified work."""
    config = ctx.config
    if not (rule_named(config.ranking.rule).weighs(config.ranking) and rule_of(config.aggregation.rule).follows_trust):
        return None
    trust = trust_in(ctx.ranking.table.under(config.ranking), [miner.hotkey for miner in miners])
    hosts = {miner.hotkey: _FULL_TRUST for miner in miners if is_unaudited(config, miner)}
    if hosts and trusts_friends(config):
        trust |= {miner.hotkey: replace(trust[miner.hotkey], invited=True) for miner in miners if miner.writes_log}
    return trust | hosts


@one_at_a_time()
def measure_round(ctx: RunContext, decided: Decided) -> Evidence:
    """Measure what the run's ranking rule needs, after the step. Blocking."""
    training = ctx.training
    aggregated = decided.aggregated
    measured = MeasuredRound(
        gradients=aggregated.admitted,
        aggregate=aggregated.combined.values,
        weights=aggregated.combined.weights,
        applied=decided.step.applied,
        table=table_before(ctx, aggregated),
        seed=aggregated.seed,
        corpus=ctx.corpus,
        gradient=training.gradient_before,
        factors=partial(training.evaluation.factors, training.before),
        log_chances=decided.checks.log_chances,
        drawn=decided.checks.drawn,
    )
    evidence = measure(training.meter, measured)
    evidence = replace(evidence, hosts=decided.checks.hosts or UNSET, agreements={**decided.checks.agreements} or UNSET)
    if not pays_by_period(ctx.config.ranking):
        return evidence
    exact = settle_checks(ctx, aggregated, decided.exact, doubts_in(measured.table))
    is_audited = training.meter.audits(each.issued.miner for each in aggregated.admitted)
    weak = tuple(each.hotkey for each in aggregated.admitted if not is_exact(each)) if is_audited else UNSET
    invited = _invited(ctx, aggregated, weak or ())
    return replace(exact.added_to(evidence), period=aggregated.period or UNSET, weak=weak, invited=invited or UNSET)


def _invited(ctx: RunContext, aggregated: Aggregated, weak: Collection[Hotkey]) -> tuple[Hotkey, ...]:
    """Return the miners that are spared the discount for their `weak` proof. On a subnet, nobody is invited."""
    if ctx.config.chain.netuid or not ctx.config.ranking.discount_for(has_log=False):
        return ()
    return tuple(each.hotkey for each in aggregated.admitted if each.issued.miner.invited and each.hotkey in weak)


def table_before(ctx: RunContext, aggregated: Aggregated) -> Table:
    """Return the ranking table by which the checks of a round are drawn: the last one, after the payouts since."""
    settings = ctx.config.ranking
    table = ctx.ranking.table.under(settings)
    if not pays_by_period(settings):
        return table
    return table.at(aggregated.period or period_by_rounds(aggregated.position.round, settings.period))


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


def note_round(ctx: RunContext, record: RoundRecord) -> None:
    """Note the miners' conduct and times, which the next round needs for its roster and its plan."""
    _knowledge(ctx).note(record)


def note_chores(ctx: RunContext, stepped: Stepped) -> None:
    """Tell the planner how much training a round's checks and evaluation cost the host."""
    checks = stepped.decided.checks
    if not checks.hosts or ctx.workload.stated_pause is not None:  # a simulation charges no chores
        return
    tokens = checks.gate_tokens + checks.tokens
    if is_evaluated(ctx, stepped.position):
        tokens += evaluation_tokens(ctx.config, len(ctx.report))
    doubted = [hotkey for hotkey, chance in checks.log_chances.items() if chance >= 1 and hotkey not in checks.hosts]
    ctx.workload.add_chores(checks.hosts, tokens, doubted)


def _knowledge(ctx: RunContext) -> Knowledge:
    return Knowledge(ctx.membership, ctx.workload, ctx.gain, ctx.ranking)


def commit_round(
    ctx: RunContext,
    record: RoundRecord,
    signed: Signed | None,
    checkpoint: str | None = None,
    delivered: Sequence[WorkId] = (),
    *,
    with_receipts: bool = True,
) -> tuple[RoundRecord, list[Receipt]]:
    """Rank the miners of a noted round, and commit it in one transaction; returns its ranked record and its receipts.

    `signed`: by the leader, in a run with followers. `delivered`: the earlier orders whose receipts can be deleted.
    A follower keeps its receipts until the leader has delivered its own, in case it takes over. Blocking.
    """
    table, record = advance(ctx.ranking.table, record)
    receipts = ctx.directory.commit(
        record,
        checkpoint,
        keep=ctx.config.checkpoint.keep,
        sender=ctx.orders.signer.hotkey if with_receipts else None,
        ranking=encode_ranks(table),
        summary=summary_after(table, _knowledge(ctx)),
        delivered=tuple(delivered),
        signed=signed,
    )
    ctx.ranking.table = table
    return record, receipts
