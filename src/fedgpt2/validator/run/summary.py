"""What a validator knows of the miners: ranking, states and speed. All of it follows from the records of the rounds.

Every 100 rounds, the ledger also gets a summary of this knowledge. A restarted validator begins with the newest summary
and reads only the rounds after it, so a restart takes no longer after many rounds than after few. If there is no
usable summary, all rounds are read, and those after any opening accounts are ranked. `fedgpt2 ranking --replay` never
uses a summary, so it also finds ratings that follow from a wrong one.
"""

import dataclasses
import os
from collections import deque
from collections.abc import Collection, Iterator, Mapping
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import downloads_outlast_rounds, may_stream
from fedgpt2.errors import LINE_LENGTH, RunDirectoryError, UsageError
from fedgpt2.protocol.round_record import Period, RoundRecord, encode_record
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.system.storage.files import append_line, disk_errors, end_of, replace_durably
from fedgpt2.terminal import shell_flags
from fedgpt2.validator.plan.forecast import GainMeter
from fedgpt2.validator.plan.membership import Membership, Rules
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.ranking.rank import Rank
from fedgpt2.validator.ranking.table import FLAG, RULES, Table, is_plugin, ranks, replay, with_account_types

_EVERY = 100  # rounds between summaries
_VERSION = 21  # raise it if the same rounds give another summary


@dataclasses.dataclass
class RankingState:
    """The ranking after the last round; each round replaces `table`."""

    table: Table = dataclasses.field(default_factory=Table)
    period: Period | None = None  # by the chain's epochs, on a subnet; each round copies it into its record


class Knowledge(NamedTuple):
    """The parts of a validator that follow from the records; `RunContext` has them in this order."""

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


# --- The ranking of a stored run: where it begins, its last table, and its rounds ranked again. Blocking; no torch.
# A ranking begins before round 1, or else at the *opening accounts* in the ledger, which stand for all earlier rounds.
# All functions raise RunDirectoryError for a damaged ledger.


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


# --- rounds.jsonl: a readable copy of the ledger, with the JSON of each round's record that was not discarded.


def round_json(record: RoundRecord) -> dict[str, Any]:
    """Return the line of a round as JSON values."""
    line: dict[str, Any] = msgspec.json.decode(encode_record(record))
    if record.val_bits_per_byte is not msgspec.UNSET:
        line["val_bits_per_byte"] = record.val_bits_per_byte
    return line | {"sample": record.sample}


def append_round(path: Path, record: RoundRecord) -> None:
    """Append the line of a committed round. Raises DiskFullError or RunDirectoryError."""
    with disk_errors(path):
        append_line(path, msgspec.json.encode(round_json(record)) + b"\n", durable=False)  # `mend_lines` restores it


def mend_lines(path: Path, ledger: Ledger) -> None:
    """Make the file agree with the ledger: remove the lines of discarded rounds, and add a missing one.

    After a crash only the end of the file is wrong: it may lack the last round. So the file is written again only
    if the line of the round before is missing, too. Raises DiskFullError or RunDirectoryError.
    """
    last = list(_lines(ledger, after=max(0, ledger.last_round() - 2)))
    with disk_errors(path):
        if len(last) < 2 or not (end := end_of(last[0], path)):
            replace_durably(path, _lines(ledger, after=0))
        elif (whole := end_of(last[1], path)) > end:
            os.truncate(path, whole)
        else:
            os.truncate(path, end)
            append_line(path, last[1])


def _lines(ledger: Ledger, after: int) -> Iterator[bytes]:
    """Yield the line of each round after round `after`: its entry as it was committed, and what lies beside that."""
    for number, body in enumerate(ledger.lines(after), after + 1):
        entry = msgspec.json.decode(body)
        beside = ledger.beside_entry(number, entry["model"])
        yield (msgspec.json.encode(entry | beside) if beside else body.encode()) + b"\n"
