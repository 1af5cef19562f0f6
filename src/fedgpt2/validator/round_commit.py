"""Book a round: note what its chores have cost the host, rank its miners, and commit it to the ledger."""

from collections.abc import Sequence
from dataclasses import dataclass

from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import Hotkey, WorkId
from fedgpt2.validator.audit.budget import Checks
from fedgpt2.validator.miner_knowledge import Knowledge, summary_after
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.table import advance, encode_ranks


@dataclass(frozen=True, kw_only=True)
class Recorder:
    """Commits the rounds of a run, and moves its ranking on with each."""

    directory: RunDirectory
    known: Knowledge
    keep: int  # checkpoints
    sender: Hotkey  # of the receipts

    def commit(
        self,
        record: RoundRecord,
        signed: Signed | None,
        checkpoint: str | None = None,
        delivered: Sequence[WorkId] = (),
        *,
        with_receipts: bool = True,
    ) -> tuple[RoundRecord, list[Receipt]]:
        """Rank the miners of a noted round, and commit it in one transaction; return its record and its receipts.

        `signed`: by the leader, in a run with followers. `delivered`: the earlier orders whose receipts can be deleted.
        A follower keeps its receipts until the leader has delivered its own, in case it takes over. Blocking.
        """
        ranking = self.known.ranking
        table, record = advance(ranking.table, record)
        receipts = self.directory.commit(
            record,
            checkpoint,
            keep=self.keep,
            sender=self.sender if with_receipts else None,
            ranking=encode_ranks(table),
            summary=summary_after(table, self.known),
            delivered=tuple(delivered),
            signed=signed,
        )
        ranking.table = table
        return record, receipts


def note_chores(workload: Workload, checks: Checks, evaluated: float) -> None:
    """Tell the planner how much training a round's `checks` and its `evaluated` tokens cost the host."""
    if not checks.hosts or workload.stated_pause is not None:  # a simulation charges no chores
        return
    doubted = [hotkey for hotkey, chance in checks.log_chances.items() if chance >= 1 and hotkey not in checks.hosts]
    workload.add_chores(checks.hosts, checks.gate_tokens + checks.tokens + evaluated, doubted)
