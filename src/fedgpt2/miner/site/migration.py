"""Carry an account of release 0.8.0 over. Blocking; the functions take an open transaction of the account.

That release had one entry for each different row in all runs, under its `Row.digest`, and kept no keys. A hash tells
nothing of its row, so an entry gets its keys when a file with that row is read.
"""

import re
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from decimal import Decimal

from msgspec.structs import replace

from fedgpt2.data.formats.record_values import as_text
from fedgpt2.data.sites.protected_rows import Row, Unit, pieces_of
from fedgpt2.miner.site.budget import link
from fedgpt2.model.chat.messages import Chat, Message, Use

_ITS_RUNS = "0.8.0"  # counts as one run
_MOST_CLASSES = 200
_PROBED_ROWS = 50
_JOINED_COLUMNS = 6  # the first ones, of which one may have been a part of the question


def move_weights(db: sqlite3.Connection) -> None:
    """Make members of the rows of its begun runs. The table `members` must exist."""
    if db.execute("SELECT 1 FROM sqlite_master WHERE name = 'weights'").fetchone():
        db.execute(
            "INSERT OR IGNORE INTO members SELECT run, row, row, weight, paid FROM weights JOIN runs USING (run)"
        )
        db.execute("DROP TABLE weights")


def adopt_entries(db: sqlite3.Connection, units: Sequence[Unit]) -> None:
    """Give its entries the keys of the rows of these `units`, also where it has read their records otherwise."""
    unknown = {entry for (entry,) in db.execute("SELECT row FROM spent EXCEPT SELECT entry FROM keys")}
    rows = [row for unit in units for row in unit.read] if unknown else []
    numbers = [str(number) for number in range(_MOST_CLASSES)]  # which it read in place of the names of classes
    if all(unknown.isdisjoint(_answered(row, numbers)) for row in rows[:_PROBED_ROWS]):
        numbers = []
    for row in rows:
        for entry in unknown.intersection([*_readings(row), *_answered(row, numbers)]):
            link(db, (row.key, row.record_key), _ITS_RUNS, entry)
            link(db, row.part_keys, _ITS_RUNS, entry, is_part=True)


def _readings(row: Row) -> Iterator[bytes]:
    """Yield the digests of a row, and of the likely other readings of its record: as plain text, and as a question."""
    values = [as_text(value) for record in row.records[:1] for value in record.values() if not isinstance(value, bytes)]
    answers = {*values, *map(_bare, values)}
    yield row.digest
    yield from _answered(row, answers)
    texts = {row.written, max(values, key=len, default="")}
    yield from (Row(piece).digest for text in texts for piece in pieces_of(text))
    joined = ((text, value) for text in texts for value in values[:_JOINED_COLUMNS])
    for text in texts | {"\n\n".join(each) for pair in joined for each in (pair, pair[::-1])}:
        yield from _answered(Row(Chat([Message("user", text, use=Use.CONTEXT), Message("assistant", "")])), answers)


def _answered(row: Row, answers: Iterable[str]) -> Iterator[bytes]:
    """Yield the digest of a conversation with each of these last `answers`."""
    if isinstance(chat := row.content, Chat):
        for answer in answers:
            yield Row(replace(chat, messages=[*chat.messages[:-1], Message("assistant", answer)])).digest


def _bare(shown: str) -> str:
    """Return the value that it read in a workbook's cell which shows a number, such as 0.15 for 15 %."""
    found = re.fullmatch(r"[^\w-]*(-?\d[\d,]*(?:\.\d+)?)\s*(%?)\W*", shown)
    return as_text(float(Decimal(found[1].replace(",", "")) / (100 if found[2] else 1))) if found else shown


def as_begun(db: sqlite3.Connection, run: str, units: Sequence[Unit]) -> Sequence[Unit]:
    """Return the units of a run that has no persons. If that release began it, each different row stays one.

    A unit's key decides its step, and the run's noise covers it only in the step that it has had.
    """
    if not db.execute("SELECT 1 FROM members WHERE run = ? AND unit = digest", (run,)).fetchone():
        return units
    rows: defaultdict[tuple[bytes, bool], list[Row]] = defaultdict(list)
    for unit in units:
        for row in unit.read:
            rows[row.digest, unit.is_held_out].append(row)
    return [Unit(key, rows[key, is_held_out], is_held_out) for key, is_held_out in sorted(rows)]
