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

from fedgpt2.data.rows import Unit

TABLES = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",  # by entry
    "CREATE TABLE IF NOT EXISTS keys (key BLOB, run TEXT, entry BLOB, PRIMARY KEY (key, run, entry)) WITHOUT ROWID",
)
_FIND = "SELECT run, entry, cost FROM keys JOIN spent ON row = entry WHERE key = ?"

_Costs = dict[bytes, float]  # by entry


def spent_by(db: sqlite3.Connection, unit: Unit) -> float:
    """Return the cost that a unit has had in all runs."""
    records, texts = _keys_of(unit)
    if unit.key == unit.digest:  # in a run that goes on with a unit for each different row; see `migration.as_begun`
        texts = {unit.key}
    runs: defaultdict[str, defaultdict[bytes, _Costs]] = defaultdict(lambda: defaultdict(dict))
    for key in records | texts:
        for run, entry, cost in db.execute(_FIND, (key,)):
            runs[run][key][entry] = cost
    return math.fsum(_in_one_run(found, _entry(run, unit), records) for run, found in runs.items())


def _in_one_run(found: dict[bytes, _Costs], own: bytes, records: set[bytes]) -> float:
    """Return the cost of the fewest entries that account for all keys that were `found`."""
    counted = {entry: cost for costs in found.values() for entry, cost in costs.items() if entry == own}
    for key in sorted(found, key=lambda each: (each not in records, len(found[each]), each)):
        costs = found[key]
        if counted.keys().isdisjoint(costs):
            # A long record was several units. But of all persons who have written the same text, this is at most one.
            dearest = max(costs, key=lambda entry: (costs[entry], entry))
            counted |= costs if key in records else {dearest: costs[dearest]}
    return math.fsum(map(math.sqrt, counted.values())) ** 2


def charge(db: sqlite3.Connection, run: str, unit: Unit, cost: float) -> None:
    """Add to what a unit has cost in a run."""
    entry = _entry(run, unit)
    db.execute("INSERT INTO spent VALUES (?, ?) ON CONFLICT DO UPDATE SET cost = cost + excluded.cost", (entry, cost))
    link(db, set.union(*_keys_of(unit)), run, entry)


def link(db: sqlite3.Connection, keys: Iterable[bytes], run: str, entry: bytes) -> None:
    """Let an entry be found by these `keys`."""
    db.executemany("INSERT OR IGNORE INTO keys VALUES (?, ?, ?)", [(key, run, entry) for key in keys])


def _keys_of(unit: Unit) -> tuple[set[bytes], set[bytes]]:
    """Return the keys of its records, and the others."""
    return {row.record_key for row in unit.read}, {unit.key, *(row.key for row in unit.read)}


def _entry(run: str, unit: Unit) -> bytes:
    return blake3.blake3(run.encode() + unit.key).digest(16)
