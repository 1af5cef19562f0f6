"""What a validator knows of the miners: ranking, states and speed. All of it follows from the records of the rounds.

Every 100 rounds, the ledger also gets a summary of this knowledge. A restarted validator begins with the newest summary
and reads only the rounds after it, so a restart takes no longer after many rounds than after few. If there is no
usable summary, all rounds are read, and those after any opening accounts are ranked. `fedgpt2 ranking --replay` never
uses a summary, so it also finds ratings that follow from a wrong one.
"""

import dataclasses
from typing import NamedTuple

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import downloads_outlast_rounds, may_stream
from fedgpt2.protocol.pay import Period
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.validator.plan.gain import GainMeter
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.replay import replay
from fedgpt2.validator.ranking.stored_ranking import opening_table
from fedgpt2.validator.ranking.table import Table, with_account_types

_EVERY = 100  # rounds between summaries
_VERSION = 21  # raise it if the same rounds give another summary


@dataclasses.dataclass
class RankingState:
    """The ranking after the last round; each round replaces `table`."""

    table: Table = dataclasses.field(default_factory=Table)
    period: Period | None = None  # by the chain's epochs, on a subnet; each round copies it into its record

    def go_back_to(self, table: Table) -> None:
        """Take the `table` of an earlier round, after the later ones were discarded."""
        self.table = table


class Knowledge(NamedTuple):
    """The parts of a validator that follow from the records."""

    membership: Membership
    workload: Workload
    gain: GainMeter
    ranking: RankingState

    def note(self, record: RoundRecord) -> None:
        """Add a round whose step is taken, without its audits: the next round needs this for its roster and plan."""
        self.workload.add_round(record)
        self.membership.add(record, self.workload.seconds)
        self.gain.add(record, self.workload, has_newcomers=self.membership.has_newcomers)
        self.membership.host_speed = self.gain.direct


class _Summary(msgspec.Struct, frozen=True):
    """What the rounds up to `table.round` tell about the miners."""

    version: int
    table: Table
    membership: Membership
    workload: Workload
    gain: GainMeter


def summary_after(table: Table, known: Knowledge) -> str | None:
    """Return a summary of all rounds if one is due after the round of `table`; else None."""
    if table.round % _EVERY:
        return None
    summary = _Summary(_VERSION, table, known.membership, known.workload, known.gain)
    return msgspec.json.encode(summary).decode()


def read_rounds(config: ValidatorConfig, ledger: Ledger, *, timed: bool = True, direct: bool = False) -> Knowledge:
    """Read what the rounds so far tell about the miners. Blocking. Raises RunDirectoryError for a damaged record.

    `timed`: whether an answer can be late. `direct`: whether the run has direct rounds while its host is alone.
    """
    rules = Rules(
        deadline=config.round.deadline if timed else None,
        updates=config.codec.sends_updates,
        mirror=bool(config.mirror.store),
        downloads_outlast=downloads_outlast_rounds(config),
        adapts=direct or may_stream(config),
    )
    if summary := _decode(ledger.summary()):
        membership = dataclasses.replace(summary.membership, rules=rules)
        known = Knowledge(membership, summary.workload, summary.gain, RankingState(summary.table))
    else:
        table = opening_table(ledger)
        known = Knowledge(Membership(rules), Workload(), GainMeter(), RankingState(table))
        for record in ledger.page(0, table.round):
            known.workload.add_progress(record)
        known.membership.round = table.round
    for table, record in replay(ledger.records(known.ranking.table.round), table=known.ranking.table):
        known.note(record)
        known.ranking.table = table
    return known


def _decode(text: str | None) -> _Summary | None:
    """Return the summary in `text`; None if there is none, or it has another form."""
    try:
        summary = msgspec.json.decode(text or "null", type=_Summary | None)
        if summary is None or summary.version != _VERSION:
            return None
        return msgspec.structs.replace(summary, table=with_account_types(summary.table))
    except msgspec.DecodeError:
        return None
