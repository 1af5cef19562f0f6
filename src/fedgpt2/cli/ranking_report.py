"""Make the output of `fedgpt2 ranking`, as text or JSON: the table, a miner's rounds, the result of a replay."""

import json
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import closing
from dataclasses import asdict, dataclass
from typing import Any

import msgspec

from fedgpt2.api.runs import open_run, stored_ranking
from fedgpt2.cli.commands import RankingSettings
from fedgpt2.errors import RunDirectoryError, UsageError
from fedgpt2.ledger.ledger import Ledger
from fedgpt2.ledger.receipt_file import compare, of_other_ledgers, read_receipts
from fedgpt2.ledger.receipts import ranked
from fedgpt2.observe.text import many, short_key
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.ranking.replay import TOLERANCE, Difference, check_stored, differences, replay, table_of
from fedgpt2.ranking.table import REVISION, Rank, Table, ranks

__all__ = ["Replayed", "difference_lines", "report"]

_SHOWN = 20  # differences that are listed; the others are counted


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
        again = _Again(ledger, changes)
        replayed = _compare(ledger, again) if settings.replay else None
        if settings.miner:
            text = _miner_text(settings, again)
        else:
            text = _table_text(ledger, again, replayed, as_json=settings.json)
    if receipts and not settings.json:
        text += f"\n\nThe ledger agrees with {many(len(receipts), 'receipt')} of this run."
        text += f" {discarded} of them are for rounds that were discarded and run again." if discarded else ""
        text += f" {followed} quote another validator's ledger: their ratings were not compared." if followed else ""
    return text, not (replayed and replayed.differences and not changes)


class _Again:
    """Iterates over the rounds of a ledger while ranking them again; only one record is in memory at a time."""

    def __init__(self, ledger: Ledger, changes: Mapping[str, object]) -> None:
        self.changes = changes
        self._ledger = ledger
        self._table: Table | None = None

    def __iter__(self) -> Iterator[RoundRecord]:
        for table, record in replay(self._ledger.records(), self.changes):
            self._table = table
            yield record

    def last(self) -> Table:
        """Return the table after the last round."""
        if self._table is None:
            deque(self, maxlen=0)
        return self._table or Table()


def _compare(ledger: Ledger, again: _Again) -> Replayed:
    """Compare the ranking in the records and in the stored table with that of `again`."""
    others = [record.round for record in ledger.records() if record.evidence.revision != REVISION]
    found = differences(ledger.records(), again) + check_stored(stored_ranking(ledger), again.last())[1]
    differing = [each for each in found if not each.rounding]
    return Replayed(ledger.last_round(), others, again.changes, differing, len(found) - len(differing))


def _table_text(ledger: Ledger, again: _Again, replayed: Replayed | None, *, as_json: bool) -> str:
    """Format the table, that of `again` if there was a replay, and the result of the replay."""
    number, head, stored = ledger.last_round(), ledger.head, stored_ranking(ledger)
    lines = stored if stored and not replayed else check_stored(stored, again.last())[0]
    if as_json:
        answer = {"round": number, "head": head, "miners": [asdict(line) for line in lines]}
        return json.dumps(answer | ({"replay": asdict(replayed)} if replayed else {}))
    shown = [f"Ranking after round {number}", "", *_table_lines(lines)]
    if again.changes:
        shown += ["", *_change_lines(again.changes, ranks(table_of(ledger.records())[0]), lines)]
    elif replayed:
        shown += ["", *difference_lines(replayed)]
    return "\n".join(shown + ([f"the hash chain is intact; its head is {head}"] if replayed else []))


def _table_lines(lines: Sequence[Rank]) -> list[str]:
    """Format the table, best miner first."""
    if any(line.work for line in lines):
        return _columns([(str(each.rank), each.hotkey, _sentence(each)) for each in lines])
    rows = [
        (
            str(line.rank),
            line.hotkey,
            f"{line.rating:.2f} ± {line.sigma:.2f}",
            f"{line.score:.2f}",
            f"{line.weight:.4f}",
            f"{line.reliability:.2f}",
            f"{line.share:.2f}",
            f"{line.trusted:.2f}",
            f"{line.presence:.2f}",
            str(line.refusals),
        )
        for line in lines
    ]
    names = ("", "miner", "rating", "score", "pay", "reliable", "own", "own text", "present", "refused")
    unpaid = [(short_key(line.hotkey), line.unpaid) for line in lines if line.unpaid]
    return [*_columns([names, *rows]), *(["", "No pay:", *_columns(unpaid)] if unpaid else [])]


def _sentence(line: Rank) -> str:
    refused = f"; refused in {many(line.refusals, 'round')}" if line.refusals else ""
    return line.work.sentence(line.weight, line.unpaid) + refused if line.work else ""


def _miner_text(settings: RankingSettings, history: Iterable[RoundRecord]) -> str:
    """Format the rounds of the miner whose hotkey starts with `settings.miner`.

    Raises UsageError if no miner or more than one miner matches.
    """
    rows: dict[str, list[dict[str, Any]]] = {}
    for record in history:
        for miner in record.miners:
            if miner.hotkey.startswith(settings.miner):
                whys = {"reason": miner.reason, "detail": miner.detail, "unpaid": miner.unpaid}
                row = {"round": record.round, **whys, **msgspec.to_builtins(ranked(miner))}
                row |= {"sentence": miner.pay_sentence} if miner.work else {}
                rows.setdefault(miner.hotkey, []).append(row)
    if len(rows) != 1:
        raise UsageError(f"--miner {settings.miner}: {len(rows) or 'no'} hotkeys of this run start with it")
    ((hotkey, rounds),) = rows.items()
    return json.dumps({"hotkey": hotkey, "rounds": rounds}) if settings.json else "\n".join(_history(hotkey, rounds))


def _history(hotkey: str, rounds: Sequence[Mapping[str, Any]]) -> list[str]:
    if all("sentence" in row for row in rounds):
        told = [(str(row["round"]), row["reason"] or "admitted", row["sentence"]) for row in rounds]
        return [f"Rounds of {hotkey}", "", *_columns(told)]
    names = ("round", "verdict", "score", "contribution", "audits", "own text", "place", "rating", "reliable", "pay")
    table = [names]
    for row in rounds:
        score = row["score"]
        verdict = " ".join(str(row[name]) for name in ("verdict", "reason", "keeper") if row[name] is not None)
        table.append(
            (
                str(row["round"]),
                verdict,
                "" if score is None else f"{score:+.3e}",
                "" if row["proven"] is None else f"{row['proven']:+.3f}",
                "" if row["grounded"] is None else f"{row['grounded']:+.2f}",
                f"{row['trusted']:.2f}",
                "" if row["place"] is None else f"{row['place']}/{row['compared']}",
                f"{row['rating_before']:.2f} > {row['rating_after']:.2f} ± {row['sigma_after']:.2f}",
                f"{row['reliability']:.2f}",
                f"{row['weight']:.4f} {row['unpaid'] or ''}",
            )
        )
    return [f"Rounds of {hotkey}", "", *_columns(table)]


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
    return [f"With {text} instead of the run's settings:", *_columns([("miner", "rank", "rating", "pay"), *rows])]


def _columns(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)).rstrip() for row in rows]
