"""What a site's units have spent, whichever way earlier runs have read and grouped their rows. Blocking.

An *entry* is what one unit has cost in one run. It is found by *keys*: that of the unit, and those of its rows and of
their records. So a row keeps its history under another answer column, another id, or as plain text.

Runs add up their costs. Within a run, a unit that was k units there is exposed by the sum of their μ, which is the root
of a cost (Dong, Roth and Su, "Gaussian Differential Privacy", 2019, https://arxiv.org/abs/1905.02383, theorem 2.14).

The functions take an open transaction of the account.
"""

import math
import sqlite3
from collections import defaultdict
from collections.abc import Iterable

import blake3

from fedgpt2.data.sites.protected_rows import Unit

TABLES = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",  # by entry
    "CREATE TABLE IF NOT EXISTS keys (key BLOB, run TEXT, entry BLOB, is_person INTEGER, "
    "PRIMARY KEY (key, run, entry)) WITHOUT ROWID",
)
_FIND = "SELECT run, entry, cost, is_person FROM keys JOIN spent ON row = entry WHERE key = ?"

_Costs = dict[bytes, float]  # by entry


def spent_by(db: sqlite3.Connection, unit: Unit) -> float:
    """Return the cost that a unit has had in all runs."""
    texts = {row.key: len(row.written) for row in unit.read}
    records = {row.record_key for row in unit.read}
    # A run that goes on with a unit for each different row does not join them by their texts; see `migration.as_begun`.
    keys = {unit.key, *records, *(() if unit.key == unit.digest else texts)}
    found = [(key, *each) for key in keys for each in db.execute(_FIND, (key,))]
    of_persons = {key for key, _, _, _, is_person in found if is_person and key in texts}
    if unit.is_person and 2 * sum(map(texts.__getitem__, of_persons)) <= sum(texts.values()):
        # Persons share stock phrases. Only if most of what one has written is known, is this an earlier one.
        found = [each for each in found if not (each[0] in texts and each[-1])]
    runs: defaultdict[str, defaultdict[bytes, _Costs]] = defaultdict(lambda: defaultdict(dict))
    for key, run, entry, cost, _ in found:
        runs[run][key][entry] = cost
    whole = {row.record_key for row in unit.read if not isinstance(row.content, str)}
    return math.fsum(_in_one_run(costs, _entry(run, unit), whole) for run, costs in runs.items())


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
    link(db, keys, run, entry, is_person=unit.is_person)


def link(db: sqlite3.Connection, keys: Iterable[bytes], run: str, entry: bytes, *, is_person: bool = False) -> None:
    """Let an entry be found by these `keys`."""
    db.executemany("INSERT OR IGNORE INTO keys VALUES (?, ?, ?, ?)", [(key, run, entry, is_person) for key in keys])


def _entry(run: str, unit: Unit) -> bytes:
    return blake3.blake3(run.encode() + unit.key).digest(16)
