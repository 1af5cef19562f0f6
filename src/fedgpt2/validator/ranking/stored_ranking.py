"""The ranking of a stored run: where it begins, its last table, and its rounds ranked again. Blocking; no torch.

A ranking begins before round 1, or else at the *opening accounts* in the ledger, which stand for all earlier rounds.
All functions raise RunDirectoryError for a damaged ledger.
"""

from collections import deque
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import msgspec

from fedgpt2.errors import LINE_LENGTH, RunDirectoryError, UsageError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.terminal import shell_flags
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.registry import FLAG, RULES, is_plugin
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.table import Table, ranks, with_account_types


@dataclass(frozen=True)
class OpeningRanking:
    """The content of a ledger's opening accounts."""

    table: Table = field(default_factory=Table)  # with the accounts of the built-in rules only
    lines: list[Rank] = field(default_factory=list)  # they are shown until a further round is ranked


def _read_opening(ledger: Ledger) -> OpeningRanking:
    """Return the opening accounts, or empty ones before round 1. No plugin is imported."""
    stored = ledger.opening_accounts()
    if stored is None:
        return OpeningRanking()
    try:
        opening = msgspec.json.decode(stored.accounts, type=OpeningRanking)
        by_rule = {name: accounts for name, accounts in opening.table.by_rule.items() if name in RULES.names}
        table = with_account_types(replace(opening.table, round=stored.round, by_rule=by_rule))
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's opening accounts are damaged: {error}") from error
    return OpeningRanking(table, opening.lines)


def opening_table(ledger: Ledger) -> Table:
    """Return the table at which the ranking of a run begins.

    Only a plugin knows its own accounts. So if the rule is one, it is imported, and gets the rounds that it had ranked.
    """
    table = _read_opening(ledger).table
    if not is_plugin(table.name):
        return table
    records = (record for record in ledger.page(0, table.round) if record.evidence.rule.rule == table.name)
    for after, _ in replay(records, asdict(table.rule)):
        table = replace(table, by_rule={**table.by_rule, table.name: after.accounts})
    return table


def stored_ranking(ledger: Ledger) -> list[Rank]:
    """Return the lines that were stored with the last round; none if a resume has deleted them."""
    try:
        return msgspec.json.decode(ledger.meta("ranking") or "[]", type=list[Rank])
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ranking stored beside the ledger is damaged: {error}") from error


def last_ranking(ledger: Ledger, plugins: Collection[str] = ()) -> list[Rank]:
    """Return the lines after the last round: the stored ones, or else those of `RankedAgain` with these `plugins`."""
    return stored_ranking(ledger) or RankedAgain(ledger, plugins).lines()


class RankedAgain:
    """Iterates over all rounds of a ledger, and ranks those after its opening accounts again, one at a time.

    The run may be a stranger's, which must not choose the code that is imported. So the methods raise UsageError at a
    round whose rule is a plugin other than the trusted `plugins`.
    """

    def __init__(self, ledger: Ledger, plugins: Collection[str] = (), changes: Mapping[str, Any] | None = None) -> None:
        """`changes`: ranking settings that replace the recorded ones."""
        self.changes = changes or {}
        self._ledger = ledger
        self._plugins = plugins
        self._opening = _read_opening(ledger)
        self._table: Table | None = None  # after the last round that was ranked

    @property
    def kept(self) -> int:
        """The number of rounds before the opening accounts, whose records stay as they are."""
        return self._opening.table.round

    def __iter__(self) -> Iterator[RoundRecord]:
        """Yield the records of all rounds."""
        yield from self._ledger.page(0, self.kept)
        yield from self._later_rounds()

    def lines(self) -> list[Rank]:
        """Return the lines of the table after the last round."""
        if self._table is None:
            deque(self._later_rounds(), maxlen=0)
        return self._opening.lines if self._table is None else ranks(self._table)

    def _later_rounds(self) -> Iterator[RoundRecord]:
        if self._ledger.last_round() <= self.kept:
            return
        self._check_trust(self._opening.table.name, self.kept)
        for table, record in replay(self._trusted_records(), self.changes, opening_table(self._ledger)):
            self._table = table
            yield record

    def _trusted_records(self) -> Iterator[RoundRecord]:
        for record in self._ledger.records(self.kept):
            self._check_trust(record.evidence.rule.rule, record.round)
            yield record

    def _check_trust(self, rule: str, number: int) -> None:
        if is_plugin(rule) and rule not in self._plugins:
            flag = shell_flags({FLAG: rule[:LINE_LENGTH]})
            advice = f"if you have it and trust it, give `fedgpt2 ranking` the flag {flag}"
            raise UsageError(f"round {number} was ranked by a plugin; {advice}")
