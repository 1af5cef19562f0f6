"""Receipts tell miners the result of a round. They are made from the round's record and stored until delivered.

The commit of a round writes its receipts to the ledger and removes those delivered since the last commit. If the
validator is killed between a delivery and the next commit, it sends the receipt again, so a miner may get it twice.
"""

from collections.abc import Iterable

import msgspec

from fedgpt2.errors import LINE_LENGTH, Culprit
from fedgpt2.protocol.messages import Ranked, Receipt
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.protocol.step_log import NO_DISTANCE
from fedgpt2.types import Digest, Hotkey, WorkId

MAX_WAITING = 100  # undelivered receipts per miner; if there are more, the oldest are dropped


def receipts_of(record: RoundRecord, run_id: str, sender: Hotkey, head: Digest) -> list[Receipt]:
    """Make a receipt for every miner that got an order; `head`: the ledger's last hash after this round."""
    drawn = {draw.hotkey: draw.state for draw in record.evidence.draws or () if draw.state != NO_DISTANCE}
    return [
        Receipt(
            run_id=run_id,
            round=record.round,
            sender=sender,
            receiver=miner.hotkey,
            work_id=miner.work_id,
            status=miner.status,
            reason=miner.reason,
            culprit=Culprit(miner.fault) if miner.fault else None,
            detail=_detail(record, miner),
            tokens=miner.tokens if miner.admitted else 0,
            norm=miner.norm,
            weight=min(1.0, max(0.0, miner.weight)),  # rounding may put it slightly outside 0 to 1
            score=miner.score,
            rating=miner.rating,
            ranking=ranked(miner),
            windows=record.evidence.picks,
            applied=record.applied,
            model=record.model,
            ledger_head=head,
            opens=drawn.get(miner.hotkey, msgspec.UNSET),
        )
        for miner in record.miners
    ]


def _detail(record: RoundRecord, miner: MinerRecord) -> str:
    """Say what became of a miner's answer, how it is paid, and its status unless that is the usual one."""
    status = (record.roster or {}).get(miner.hotkey, MinerStatus.ACTIVE)
    unusual = None if status is MinerStatus.ACTIVE else f"status: {status.words}"
    return "; ".join(filter(None, (miner.detail, miner.pay_sentence, unusual)))[:LINE_LENGTH]


def ranked(miner: MinerRecord) -> Ranked | None:
    """Return how the round changed a miner's rating; None for a miner that was not ranked."""
    if miner.ranking is None or miner.rating is None or miner.sigma is None or miner.verdict is None:
        return None
    return Ranked(
        verdict=miner.verdict,
        score=miner.score,
        rating_after=miner.rating,
        sigma_after=miner.sigma,
        weight=miner.pay or 0.0,
        **msgspec.structs.asdict(miner.ranking),
    )


class Outbox:
    """The receipts still to be sent to each miner, and those delivered but not yet removed from the ledger.

    Use it on the event loop only.
    """

    def __init__(self, waiting: Iterable[Receipt] = ()) -> None:
        self._waiting: dict[str, dict[str, Receipt]] = {}  # hotkey -> work_id -> receipt, oldest first
        self._delivered: set[WorkId] = set()
        self._overflowing: set[str] = set()
        self._reported: set[str] = set()
        self.add(waiting)

    def add(self, receipts: Iterable[Receipt]) -> None:
        """Add receipts that were just committed."""
        for receipt in receipts:
            mine = self._waiting.setdefault(receipt.receiver, {})
            mine[receipt.work_id] = receipt
            if len(mine) > MAX_WAITING:
                self.remove(next(iter(mine.values())))
                self._overflowing.add(receipt.receiver)

    def newly_overflowing(self) -> list[str]:
        """Return the miners that lost receipts because they had too many, without those returned by earlier calls."""
        new = sorted(self._overflowing - self._reported)
        self._reported.update(new)
        return new

    def waiting(self, hotkey: str) -> list[Receipt]:
        """Return a miner's undelivered receipts, oldest first."""
        return list(self._waiting.get(hotkey, {}).values())

    def remove(self, receipt: Receipt) -> None:
        """Remove a receipt that was delivered or that the miner cannot read."""
        if self._waiting.get(receipt.receiver, {}).pop(receipt.work_id, None) is not None:
            self._delivered.add(WorkId(receipt.work_id))

    def __bool__(self) -> bool:
        """Whether there are undelivered receipts."""
        return any(self._waiting.values())

    def delivered(self) -> tuple[WorkId, ...]:
        """Return the ids of orders whose receipts were removed here, but not yet from the ledger."""
        return tuple(self._delivered)

    def forget(self, delivered: Iterable[WorkId]) -> None:
        """Forget ids returned by `delivered`, after the ledger has removed their receipts."""
        self._delivered.difference_update(delivered)
