"""Add a round to what a validator knows of its run: in memory after the step, and in the ledger after the audits."""

from collections.abc import Sequence

from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.ledger.statements import Signed
from fedgpt2.types import WorkId
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.ranking.table import advance, encode_ranks
from fedgpt2.validator.run.summary import Knowledge, summary_after

__all__ = ["commit_round", "note_round"]


def note_round(ctx: RunContext, record: RoundRecord) -> None:
    """Note the miners' conduct and times, which the next round needs for its roster and its plan."""
    _knowledge(ctx).note(record)


def _knowledge(ctx: RunContext) -> Knowledge:
    return Knowledge(ctx.membership, ctx.workload, ctx.results, ctx.ranking)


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
