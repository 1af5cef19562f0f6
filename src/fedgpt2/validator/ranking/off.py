"""The rule `off`, which measures nothing and pays nobody. It only counts the miners' rounds."""

from collections.abc import Mapping
from dataclasses import dataclass, replace

from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Rank, lines_by_score
from fedgpt2.validator.ranking.rule import RankingRule


@dataclass(frozen=True)
class Attendance:
    """The numbers of rounds in which a miner had an order, was admitted, and failed by its own fault."""

    orders: int = 0
    admitted: int = 0
    refusals: int = 0

    def add(self, miner: MinerRecord) -> "Attendance":
        """Return the counts after one more round, of which `miner` is this miner's record."""
        return Attendance(self.orders + 1, self.admitted + miner.admitted, self.refusals + miner.at_fault)

    @property
    def reliability(self) -> float:
        """The share of admitted contributions, among those that were admitted or the miner's fault."""
        return self.admitted / (self.admitted + self.refusals) if self.refusals else 1.0


class Off(RankingRule[Attendance]):
    """The ranking rule that pays nobody, and lists the most reliable miners first."""

    account = Attendance

    def advance(
        self, accounts: Mapping[Hotkey, Attendance], record: RoundRecord
    ) -> tuple[Mapping[Hotkey, Attendance], RoundRecord]:
        """Return the miners' counts of rounds with this one added, and its record with their ranks filled in."""
        counted = {miner.hotkey: accounts.get(miner.hotkey, Attendance()).add(miner) for miner in record.miners}
        after = {**accounts, **counted}
        return after, self.with_lines(record, self.lines(after, record.evidence.rule, record.round))

    def lines(self, accounts: Mapping[Hotkey, Attendance], settings: Ranking, number: int) -> list[Rank]:
        """Return a line of the table for each miner, the most reliable first, and all without pay."""
        ordered = sorted(accounts, key=lambda hotkey: (-accounts[hotkey].reliability, hotkey))
        return [_line(line, accounts[line.hotkey], number) for line in lines_by_score(dict.fromkeys(ordered, 0.0))]


OFF = Off()


def _line(line: Rank, account: Attendance, number: int) -> Rank:
    return replace(
        line,
        reliability=account.reliability,
        presence=account.admitted / max(1, number, account.admitted),
        clean_rounds=account.admitted,
        rounds=account.orders,
        refusals=account.refusals,
        unpaid="this run pays nobody (--ranking.rule off)",
    )
