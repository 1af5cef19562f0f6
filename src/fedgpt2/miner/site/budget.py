"""What a site's units have spent, whichever way earlier runs have read and grouped their rows. Blocking.

An *entry* is what one unit has cost in one run. It is found by *keys*: that of the unit, and those of its rows, their
questions and their records. So a row keeps its history under another answer column, another id, or as plain text.

Runs add up their costs. Within a run, a unit that was k units there is exposed by the sum of their μ, which is the root
of a cost (Dong, Roth and Su, "Gaussian Differential Privacy", 2019, https://arxiv.org/abs/1905.02383, theorem 2.14).

The functions take an open transaction of the account.
"""

import math
import sqlite3
from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import blake3

from fedgpt2.data.sites.protected_rows import Unit

TABLES = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",  # by entry
    "CREATE TABLE IF NOT EXISTS keys (key BLOB, run TEXT, entry BLOB, is_part INTEGER, "
    "PRIMARY KEY (key, run, entry)) WITHOUT ROWID",
)
_FIND = "SELECT run, entry, cost, is_part FROM keys JOIN spent ON row = entry WHERE key = ?"

_Costs = dict[bytes, float]  # by entry


def spent_by(db: sqlite3.Connection, unit: Unit) -> float:
    """Return the cost that a unit has had in all runs."""
    # A run that goes on with a unit for each different row does not join them by their texts; see `migration.as_begun`.
    by_texts = () if unit.key == unit.digest else unit.read
    texts = {row.key for row in by_texts}
    certain = {unit.key, *(row.record_key for row in unit.read)}
    parts = {key for row in by_texts for key in row.part_keys} - texts - certain
    runs: defaultdict[str, list[_Find]] = defaultdict(list)
    for key in certain | texts | parts:
        for run, entry, cost, is_part in db.execute(_FIND, (key,)):
            may_be_phrase = key in parts or (key not in certain and is_part)
            runs[run].append(_Find(key, entry, cost, may_be_phrase))
    whole = {row.record_key for row in unit.read if not isinstance(row.content, str)}
    return math.fsum(_in_one_run(_its_own(found, unit), _entry(run, unit), whole) for run, found in runs.items())


class _Find(NamedTuple):
    """An entry that one of a unit's keys has led to."""

    key: bytes
    entry: bytes
    cost: float
    may_be_phrase: bool  # whether the key is that of only a part of what was written, such as "Thank you"


def _its_own(found: Sequence[_Find], unit: Unit) -> dict[bytes, _Costs]:
    """Return by key those entries of one run that are the unit's.

    Strangers share stock phrases. So single texts count only if that run has had most of what the unit has written.
    """
    keys = {each.key for each in found}
    lengths = {key: length for row in unit.read for key, length in row.text_lengths.items()}
    known = keys.union(*(row.text_lengths for row in unit.read if row.key in keys))
    is_known = 2 * sum(length for key, length in lengths.items() if key in known) > sum(lengths.values())
    costs: defaultdict[bytes, _Costs] = defaultdict(dict)
    for each in found:
        if is_known or not each.may_be_phrase:
            costs[each.key][each.entry] = each.cost
    return costs


def _in_one_run(found: dict[bytes, _Costs], own: bytes, whole: set[bytes]) -> float:
    """Return the cost of the fewest entries that account for all keys that were `found`.

    `whole`: the keys of records that the unit has whole, and that may have been several pieces.
    """
    counted = {entry: cost for costs in found.values() for entry, cost in costs.items() if entry == own}
    for key in sorted(found, key=lambda each: (each not in whole, len(found[each]), each)):
        costs = found[key]
        if counted.keys().isdisjoint(costs):
            dearest = max(costs, key=lambda entry: (costs[entry], entry))
            counted |= costs if key in whole else {dearest: costs[dearest]}
    return math.fsum(map(math.sqrt, counted.values())) ** 2


def charge(db: sqlite3.Connection, run: str, unit: Unit, cost: float) -> None:
    """Add to what a unit has cost in a run."""
    entry = _entry(run, unit)
    db.execute("INSERT INTO spent VALUES (?, ?) ON CONFLICT DO UPDATE SET cost = cost + excluded.cost", (entry, cost))
    keys = {unit.key, *(key for row in unit.read for key in (row.key, row.record_key))}
    link(db, keys, run, entry, is_part=unit.is_person)
    link(db, {key for row in unit.read for key in row.part_keys}, run, entry, is_part=True)


def link(db: sqlite3.Connection, keys: Iterable[bytes], run: str, entry: bytes, *, is_part: bool = False) -> None:
    """Let an entry be found by these `keys`. `is_part`: whether each stands for only a part of its unit."""
    db.executemany("INSERT OR IGNORE INTO keys VALUES (?, ?, ?, ?)", [(key, run, entry, is_part) for key in keys])


def _entry(run: str, unit: Unit) -> bytes:
    return blake3.blake3(run.encode() + unit.key).digest(16)
