"""Make the output of `fedgpt2 ranking`, as text or JSON: the table, a miner's rounds, the result of a replay."""

import json
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from itertools import groupby
from typing import Any

import msgspec

from fedgpt2.api.runs import open_run, stored_ranking
from fedgpt2.cli.commands import RankingSettings
from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.protocol.names import columns as name_columns
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.receipt_file import compare, of_other_ledgers, read_receipts
from fedgpt2.reporting.ledger.receipts import ranked
from fedgpt2.reporting.observe.names import Names, short_key
from fedgpt2.reporting.observe.text import many
from fedgpt2.validator.ranking.rank import Rank, by_place
from fedgpt2.validator.ranking.registry import RULES, ranking_name
from fedgpt2.validator.ranking.replay import (
    TOLERANCE,
    Difference,
    check_stored,
    differences,
    is_current,
    replay,
    table_of,
    without_plugins,
)
from fedgpt2.validator.ranking.rule import RankingRule, columns
from fedgpt2.validator.ranking.table import Table, ranking_rule_of, ranks

__all__ = ["Replayed", "difference_lines", "report"]

_SHOWN = 20  # differences that are listed; the others are counted
_SHORTFALL = "Missing work costs more than it would have earned. docs/pay.md explains each reason and its cure."


@dataclass(frozen=True)
class Replayed:
    """The result of `--replay`: the ranking computed again from the ledger."""

    rounds: int
    other_revision: list[int]  # rounds that another version of the ranking code had ranked
    changes: Mapping[str, object]  # ranking settings changed by --set
    differences: list[Difference]  # larger than rounding errors
    rounding: int = 0  # number of differences that are only rounding errors


def report(settings: RankingSettings, changes: Mapping[str, object]) -> tuple[str, bool]:
    """Return the text to print, and False if a replay with the recorded settings differs from the record, else True.

    Without --replay, the text shows the ranking table stored in the ledger file; if none is stored, it is computed.
    Raises RunDirectoryError for a ledger that was edited or lacks a receipt's round, UsageError for an unknown miner or
    an unusable file of receipts.
    """
    run = open_run(settings.run_dir)
    with closing(Ledger(run.folder / "ledger.sqlite", reading=True)) as ledger:
        receipts = read_receipts(settings.receipts, ledger.meta("run_id") or "") if settings.receipts else []
        ledger.verify(receipts, head=settings.head)
        discarded, followed = compare(ledger, receipts), of_other_ledgers(ledger, receipts)
        if not ledger.last_round():
            raise RunDirectoryError(f"{run.path} holds no evidence: no round was ranked yet")
        again = _Again(ledger, changes, settings.rules)
        replayed = _compare(ledger, again) if settings.replay else None
        if settings.miner:
            text = _miner_text(settings, again, Names(ledger.names()).shown)
        else:
            text = _table_text(ledger, again, replayed, as_json=settings.json)
    if receipts and not settings.json:
        text += f"\n\nThe ledger agrees with {many(len(receipts), 'receipt')} of this run."
        text += f" {discarded} of them are for rounds that were discarded and run again." if discarded else ""
        text += f" {followed} quote another validator's ledger: their ratings were not compared." if followed else ""
    return text, not (replayed and replayed.differences and not changes)


class _Again:
    """Iterates over the rounds of a ledger while ranking them again; only one record is in memory at a time."""

    def __init__(self, ledger: Ledger, changes: Mapping[str, object], plugins: Sequence[str]) -> None:
        self.changes = changes
        self._plugins = plugins
        self._ledger = ledger
        self._table: Table | None = None

    def __iter__(self) -> Iterator[RoundRecord]:
        for table, record in replay(self.records(), self.changes):
            self._table = table
            yield record

    def records(self) -> Iterator[RoundRecord]:
        """Yield the rounds as recorded. Raises UsageError at one whose rule is a plugin that the user has not named."""
        return without_plugins(self._ledger.records(), self._plugins)

    def last_rule(self) -> RankingRule[Any]:
        """Return the rule that formats the table; for a plugin that the user has not named, one of plain columns."""
        (record,) = self._ledger.records(self._ledger.last_round() - 1)
        name = ranking_name(record.evidence.rule, record.evidence.revision)
        return ranking_rule_of(record.evidence) if name in (*RULES.names, *self._plugins) else RULES["off"]

    def last(self) -> Table:
        """Return the table after the last round."""
        if self._table is None:
            deque(self, maxlen=0)
        return self._table or Table()


def _compare(ledger: Ledger, again: _Again) -> Replayed:
    """Compare the ranking in the records and in the stored table with that of `again`."""
    others = [record.round for record in again.records() if not is_current(record)]
    found = differences(ledger.records(), again) + check_stored(stored_ranking(ledger), again.last())[1]
    differing = [each for each in found if not each.rounding]
    return Replayed(ledger.last_round(), others, again.changes, differing, len(found) - len(differing))


def _table_text(ledger: Ledger, again: _Again, replayed: Replayed | None, *, as_json: bool) -> str:
    """Format the table, that of `again` if there was a replay, and the result of the replay."""
    number, head, stored = ledger.last_round(), ledger.head, stored_ranking(ledger)
    lines = stored if stored and not replayed else check_stored(stored, again.last())[0]
    names = Names(ledger.names()).shown
    if as_json:
        miners = [asdict(line) | {"name": names.get(line.hotkey, "")} for line in lines]
        answer = {"round": number, "head": head, "miners": miners}
        return json.dumps(answer | ({"replay": asdict(replayed)} if replayed else {}))
    shown = [f"Ranking after round {number}", "", *_with_names(again.last_rule().table_text(lines), names)]
    if any(line.shortfall for line in lines):
        shown += ["", _SHORTFALL]
    shown += _place_lines(lines, names)
    if again.changes:
        shown += ["", *_change_lines(again.changes, ranks(table_of(again.records())[0]), lines)]
    elif replayed:
        shown += ["", *difference_lines(replayed)]
    return "\n".join(shown + ([f"the hash chain is intact; its head is {head}"] if replayed else []))


def _place_lines(lines: Sequence[Rank], names: Mapping[str, str]) -> list[str]:
    """List the places, as the end of a run does; none unless several miners have verified tokens."""
    placed = [line for line in by_place(lines) if line.total]
    if len(placed) < 2:
        return []
    rows = [
        (f"{place}.", names.get(line.hotkey) or short_key(line.hotkey), f"{line.total:,}")
        for place, line in enumerate(placed, 1)
    ]
    heading = "These ranks follow the payout for recent work. Ranking by the verified tokens of the whole run:"
    return ["", heading, "", *columns(rows)]


def _with_names(table: Sequence[str], names: Mapping[str, str]) -> list[str]:
    """Put a column before the lines of any rule's table, with the name of the miner whose hotkey is in the line."""
    found = [next((names[word] for word in line.split() if word in names), "") for line in table]
    width = max(map(name_columns, found), default=0)
    if not width:
        return list(table)
    cells = [name + " " * (width - name_columns(name)) for name in found]
    return [f"{cell}  {line}".rstrip() for cell, line in zip(cells, table, strict=True)]


def _miner_text(settings: RankingSettings, history: Iterable[RoundRecord], names: Mapping[str, str]) -> str:
    """Format the rounds of the miner whose hotkey starts with `settings.miner`, or else who has that name.

    Raises UsageError if no miner or more than one miner matches.
    """
    named = {hotkey for hotkey, name in names.items() if name == settings.miner}
    found: dict[str, list[_MinerRound]] = {}
    for record in history:
        for miner in record.miners:
            if miner.hotkey.startswith(settings.miner) or miner.hotkey in named:
                found.setdefault(miner.hotkey, []).append(
                    _MinerRound(record.round, miner, ranking_rule_of(record.evidence))
                )
    # Miners choose their names, so a name must not hide the hotkey that it imitates.
    found = {hotkey: rounds for hotkey, rounds in found.items() if hotkey.startswith(settings.miner)} or found
    if len(found) != 1:
        raise UsageError(f"--miner {settings.miner}: {len(found) or 'no'} hotkeys of this run start with it")
    ((hotkey, rounds),) = found.items()
    name = names.get(hotkey, "")
    if settings.json:
        return json.dumps({"hotkey": hotkey, "name": name, "rounds": [each.json() for each in rounds]})
    shown = [f"Rounds of {name} ({hotkey})" if name else f"Rounds of {hotkey}"]
    for rule, its_rounds in groupby(rounds, key=lambda each: each.rule):
        shown += ["", *rule.history_text([(each.number, each.miner) for each in its_rounds])]
    return "\n".join(shown)


@dataclass(frozen=True)
class _MinerRound:
    """A miner's record of one round, and the rule that ranked it."""

    number: int
    miner: MinerRecord
    rule: RankingRule[Any]

    def json(self) -> dict[str, Any]:
        miner = self.miner
        whys = {"reason": miner.reason, "detail": miner.detail, "unpaid": miner.unpaid}
        sentence = {"sentence": miner.pay_sentence} if miner.work or miner.sentence else {}
        return {"round": self.number, **whys, **msgspec.to_builtins(ranked(miner)), **sentence}


def difference_lines(replayed: Replayed) -> list[str]:
    """Describe the result of a replay with the recorded settings."""
    again, found = replayed.rounds - len(replayed.other_revision), replayed.differences
    count = f"{again} rounds recomputed from the evidence"
    kept = f"{many(replayed.rounds - again, 'round')} ranked by another revision of the rule"
    lines = [kept + ("" if found else ": kept as recorded")] if replayed.other_revision else []
    if not found and not again:
        return lines
    if not found:
        exact = "score" if replayed.rounding else "score, rating and pay"
        close = f", ratings and pay within {TOLERANCE:g}: another mathematics library" if replayed.rounding else ""
        return [*lines, f"{count}: every {exact} equals the recorded one, to the bit{close}"]
    lines += [f"{count}: {many(len(found), 'number')} {'differs' if len(found) == 1 else 'differ'} from the record"]
    lines += [
        f"  round {each.round} {each.hotkey} {each.what}: {each.recorded} recorded, {each.replayed} recomputed"
        for each in found[:_SHOWN]
    ]
    return lines + ([f"  and {len(found) - _SHOWN} more"] if len(found) > _SHOWN else [])


def _change_lines(changes: Mapping[str, object], before: Sequence[Rank], after: Sequence[Rank]) -> list[str]:
    """Describe the effect of --set: each miner's rank, rating and pay with the recorded and the changed settings."""
    now = {line.hotkey: line for line in after}
    rows = [
        (
            line.hotkey,
            f"{line.rank} > {now[line.hotkey].rank}",
            f"{line.rating:.2f} > {now[line.hotkey].rating:.2f}",
            f"{line.weight:.4f} > {now[line.hotkey].weight:.4f}",
        )
        for line in before
    ]
    text = ", ".join(f"ranking.{name}={value}" for name, value in changes.items())
    return [f"With {text} instead of the run's settings:", *columns([("miner", "rank", "rating", "pay"), *rows])]
