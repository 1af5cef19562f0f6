"""The second half of a round, which runs while the miners compute the next: audit, evaluate, rank and commit.

`trust_of`, `note_round` and `note_chores` belong to the first half. They read and update what the validator knows.
"""

from collections.abc import Sequence

from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import WorkId
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miner_knowledge import Knowledge, summary_after
from fedgpt2.validator.plan.schedule import evaluation_tokens
from fedgpt2.validator.ranking.table import advance, encode_ranks
from fedgpt2.validator.round_state import Stepped
from fedgpt2.validator.validation_loss import is_evaluated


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
