"""The ranking table, a pure function of the round records.

`advance` adds one round to the table, by the rule that the round names. A live run and `fedgpt2 ranking --replay` both
call it, so they get the same table. That holds only while the table depends on nothing but the opening accounts and
the records: whatever should affect pay must first be recorded. The order of the miners in a record does not matter.

All functions raise UsageError for an unknown rule, and SetupError if a plugin fails.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any

import msgspec

from fedgpt2.config import Ranking
from fedgpt2.config.training import CHEAP, EXACT
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import Evidence, RoundRecord
from fedgpt2.registry import plugin_errors
from fedgpt2.setting_fields import Auto
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.registry import FLAG, is_plugin, rule_named
from fedgpt2.validator.ranking.rule import Doubts, RankingRule


@dataclass(frozen=True)
class Table:
    """The accounts after `round` of all miners that were ever asked for a gradient."""

    round: int = 0
    # by the name of the rule: a run that changes its rule and goes back to it continues its accounts
    by_rule: Mapping[str, Mapping[Hotkey, Any]] = field(default_factory=dict)
    rule: Ranking = field(default_factory=lambda: Ranking(rule="verified"))  # the ranking settings of `round`
    period: Period = field(default_factory=Period)  # of the last round that had one from a chain

    @property
    def name(self) -> str:
        """The name of the rule that ranked `round`."""
        return str(self.rule.rule)

    @property
    def ranking_rule(self) -> RankingRule[Any]:
        """The rule that ranked `round`."""
        return rule_named(self.name)

    @property
    def accounts(self) -> Mapping[Hotkey, Any]:
        """Each miner's account under the rule that ranked the last round."""
        return self.by_rule.get(self.name, {})

    def under(self, settings: Ranking) -> "Table":
        """Return a copy whose accounts and ranks are those of the rule in `settings`."""
        return replace(self, rule=settings)

    def at(self, period: Period) -> "Table":
        """Return a copy whose accounts have had all payouts up to `period`."""
        with _asking(self) as rule:
            return replace(self, by_rule={**self.by_rule, self.name: rule.at(self.accounts, period)})


def check_ranking(settings: Ranking) -> None:
    """Raise UsageError for an unknown ranking rule, or a plugin that is no rule, or a proof that cannot be used."""
    rule_named(settings.rule)
    if settings.proof not in (EXACT, CHEAP):
        raise UsageError(f"--ranking.proof {settings.proof}: one of {EXACT}, {CHEAP}")
    if settings.proof == EXACT and not (isinstance(settings.rule, Auto) or pays_by_period(settings)):
        raise UsageError(f"--ranking.proof {EXACT} needs {FLAG} verified: leave out one of the two settings")


def pays_by_period(settings: Ranking) -> bool:
    """Whether a run with these resolved `settings` pays each token once, in the payout of its period."""
    return settings.rule == "verified"


def checks_exactly(settings: Ranking) -> bool:
    """Whether a run with these resolved `settings` asks streaming miners for the states of their steps."""
    return settings.proof == EXACT and settings.audits > 0 and pays_by_period(settings)


def payout(table: Table, period: Period) -> dict[Hotkey, float] | None:
    """Return the tokens of each miner that has any in the payout of `period`; None unless the run pays by periods.

    `period` may be later than the table's last round.
    """
    if not pays_by_period(table.rule):
        return None if table.round else {}
    return {line.hotkey: line.payout for line in ranks(table.at(period)) if line.payout}


def no_evidence(settings: Ranking) -> Evidence:
    """Return the evidence of a round in which nothing was measured."""
    return Evidence(rule=settings)


@contextmanager
def _asking(table: Table) -> Iterator[RankingRule[Any]]:
    """Yield the table's rule. If it is a plugin, any exception in the block becomes a SetupError."""
    name = table.name
    rule = table.ranking_rule
    with plugin_errors(lambda what: SetupError(f"{FLAG} {name}: {what}")) if is_plugin(name) else nullcontext():
        yield rule


def advance(table: Table, record: RoundRecord) -> tuple[Table, RoundRecord]:
    """Return the table after one more round, and the record with the ranking of its miners filled in.

    Raises ValueError if the round is not later than the table's.
    """
    if record.round <= table.round:
        raise ValueError(f"round {record.round} after round {table.round}")
    table = table.under(record.evidence.rule)
    with _asking(table) as rule:
        accounts, ranked = rule.advance(table.accounts, record)
    period = record.evidence.period or table.period
    return Table(record.round, {**table.by_rule, table.name: accounts}, table.rule, period), ranked


def ranks(table: Table) -> list[Rank]:
    """Return the lines of the table, best first."""
    with _asking(table) as rule:
        return rule.lines(table.accounts, table.rule, table.round)


def encode_ranks(table: Table) -> str:
    """Return the lines of the table as JSON, as the ledger stores them."""
    return msgspec.json.encode(ranks(table)).decode()


def with_account_types(table: Table) -> Table:
    """Return a `table` that was decoded from JSON, with each account converted from a dict to its rule's class.

    Raises msgspec.ValidationError.
    """
    by_rule = {}
    for name, accounts in table.by_rule.items():
        kind = rule_named(name).account
        by_rule[name] = {hotkey: msgspec.convert(each, kind) for hotkey, each in accounts.items()}
    return replace(table, by_rule=by_rule)


def trust_in(table: Table, miners: Iterable[Hotkey]) -> dict[Hotkey, Trust]:
    """Return for each of the `miners` its weight in the next aggregate, and whether it has passed probation."""
    with _asking(table) as rule:
        return {hotkey: rule.trust(account) for hotkey, account in _accounts_of(table, miners).items()}


def distrusted(table: Table, miners: Iterable[Hotkey]) -> set[Hotkey]:
    """Return the `miners` that the table's rule distrusts; by default, those whose weight in the aggregate is 0."""
    with _asking(table) as rule:
        return rule.distrusted(_accounts_of(table, miners))


def confirmed(table: Table, miner: Hotkey) -> bool:
    """Whether the table's rule has evidence that `miner` works; under `verified`, whether its paid share is above 0."""
    with _asking(table) as rule:
        return miner in table.accounts and rule.confirms(table.accounts[miner])


def doubts_in(table: Table) -> Doubts:
    """Return which miners need larger or more frequent audits in the next round, and which need fewer."""
    with _asking(table) as rule:
        return rule.doubts(table.accounts)


def _accounts_of(table: Table, miners: Iterable[Hotkey]) -> dict[Hotkey, Any]:
    accounts = table.accounts
    newcomer = table.ranking_rule.account()
    return {hotkey: accounts.get(hotkey, newcomer) for hotkey in miners}
