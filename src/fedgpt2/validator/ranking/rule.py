"""The interface of a ranking rule: what a round measures for it, and how the records of rounds become pay and trust."""

from abc import ABC, abstractmethod
from collections.abc import Iterable, Mapping, Sequence, Set
from dataclasses import dataclass, field
from typing import Generic, TypeVar

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import MinerRanking, MinerRecord, RoundRecord
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.ranking.rank import Rank, placed

A = TypeVar("A")


@dataclass(frozen=True)
class Doubts:
    """What earlier rounds say about where audits are needed. By default, every miner is in doubt."""

    settled: Set[Hotkey] = frozenset()  # a larger audit could not change their pay
    idle: Set[Hotkey] = frozenset()  # many audits have found no work
    signal: float | None = None  # the usual `Trace.signal`; None before the first audit
    chances: Mapping[Hotkey, float] = field(default_factory=dict)  # minimum probability of a check; by default 1
    checked: Mapping[Hotkey, float] = field(default_factory=dict)  # see `Account.checked`, if it is above 0
    collateral: Mapping[Hotkey, float] = field(default_factory=dict)  # see `Credit.collateral`; by default 0
    open_checks: Mapping[Hotkey, int] = field(default_factory=dict)  # the round in which each was drawn
    blank: Set[Hotkey] = frozenset()  # their last cheap check has found no work
    passing: Set[Hotkey] = frozenset()  # one of the last two checks of their work log has passed
    agreement_limits: Mapping[Hotkey, float] = field(default_factory=dict)  # see `Account.agreement_limit`
    suspected: Set[Hotkey] = frozenset()  # invited friends that have lately failed a check, or have no weight
    standard_until: Mapping[Hotkey, int] = field(default_factory=dict)  # see `CheapChecks.standard_until`
    convicted_in: Mapping[Hotkey, int] = field(default_factory=dict)  # see `CheapChecks.convicted_in`

    @property
    def collateral_of_draws(self) -> Mapping[Hotkey, float]:
        """`collateral`, but 0 for a `blank` miner, which is thus drawn for an exact check for certain.

        That never replaces an open check, or a cheat could fail a cheap check to get rid of one.
        """
        return {**self.collateral, **{hotkey: 0.0 for hotkey in self.blank if hotkey not in self.open_checks}}


class RankingRule(ABC, Generic[A]):
    """A pure function from the records of rounds to the miners' pay. A rule must have `account`, `advance` and `lines`.

    All that it remembers is one account (A) for each miner, so that `fedgpt2 ranking --replay` gets the same results.
    A rule may therefore read only the accounts and the record: no clock, no random numbers, no state of the validator.

    The other methods have defaults. A running validator asks `weighs`, `trust`, `distrusted`, `confirms`, `doubts` and
    `at`. Miners and operators read what `sentence`, `table_text` and `history_text` return.
    """

    account: type[A]  # a frozen dataclass that msgspec can store; `account()` is that of a newcomer
    meter = "none"  # what the validator measures for `RoundRecord.evidence`: none, audits, or package.module:Meter

    @abstractmethod
    def advance(self, accounts: Mapping[Hotkey, A], record: RoundRecord) -> tuple[Mapping[Hotkey, A], RoundRecord]:
        """Return the accounts after a round, and its record with the miners' ranking filled in (see `with_lines`)."""

    @abstractmethod
    def lines(self, accounts: Mapping[Hotkey, A], settings: Ranking, number: int) -> list[Rank]:
        """Return a line for each account after round `number`, best first (see `lines_by_score`)."""

    def weighs(self, settings: Ranking) -> bool:
        """Whether the miners' trust decides their weights in the aggregate and the sizes of their orders."""
        return False

    def trust(self, account: A) -> Trust:
        """Return a miner's weight in the next aggregate and its probation; by default, those of a newcomer."""
        return Trust()

    def distrusted(self, accounts: Mapping[Hotkey, A]) -> set[Hotkey]:
        """Return the miners whose trust is 0. They lose their trial slots, and the credit for identical answers."""
        return {hotkey for hotkey, account in accounts.items() if not self.trust(account).share}

    def confirms(self, account: A) -> bool:
        """Whether measurements show that a miner works. A follower then believes its complaints about the leader."""
        return False

    def doubts(self, accounts: Mapping[Hotkey, A]) -> Doubts:
        """Return which miners need larger or more frequent audits, and which need fewer."""
        return Doubts()

    def at(self, accounts: Mapping[Hotkey, A], period: Period) -> Mapping[Hotkey, A]:
        """Return the accounts after all payouts up to `period`; unchanged unless the rule pays by periods."""
        return accounts

    def sentence(self, line: Rank) -> str:
        """Return the sentence that tells a miner its score and share of the payout, or why it is not paid."""
        return f"no pay: {line.unpaid}" if line.unpaid else f"score {line.score:g}: {line.weight:.1%} of the payout"

    def with_lines(self, record: RoundRecord, lines: Iterable[Rank]) -> RoundRecord:
        """Return the record with each miner's rank and pay, and the `sentence` for its receipt if it is paid."""
        by_hotkey = {line.hotkey: line for line in lines}
        miners = tuple(self._with_line(miner, by_hotkey[miner.hotkey]) for miner in record.miners)
        return msgspec.structs.replace(record, miners=miners)

    def _with_line(self, miner: MinerRecord, line: Rank) -> MinerRecord:
        ranking = MinerRanking(
            rating_before=line.rating,
            sigma_before=line.sigma,
            reliability=line.reliability,
            share=line.share,
            trusted=line.trusted,
        )
        if not line.weight:
            return placed(miner, line, None, ranking)
        paid = placed(miner, line, line.score, ranking)
        return msgspec.structs.replace(paid, sentence=self.sentence(line))

    def table_text(self, lines: Sequence[Rank]) -> list[str]:
        """Format the table for `fedgpt2 ranking`."""
        return columns([(str(line.rank), line.hotkey, self.sentence(line) + _refusals(line)) for line in lines])

    def history_text(self, rounds: Sequence[tuple[int, MinerRecord]]) -> list[str]:
        """Format a miner's records, each with the number of its round, for `fedgpt2 ranking --miner`."""
        return columns([(str(number), each.reason or "admitted", _pay_text(each)) for number, each in rounds])


def _pay_text(miner: MinerRecord) -> str:
    return miner.pay_sentence or (f"{miner.pay:.1%} of the payout" if miner.pay else "")


def _refusals(line: Rank) -> str:
    rounds = "round" if line.refusals == 1 else "rounds"
    return f"; refused in {line.refusals:,} {rounds}" if line.refusals else ""


def columns(rows: Sequence[Sequence[str]]) -> list[str]:
    """Format `rows` of equally many cells as lines of text with aligned columns."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
