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
from collections.abc import Callable, Iterable, Mapping, Set
from dataclasses import dataclass, field
from functools import cache

import blake3

from fedgpt2.data.sites.protected_rows import Unit

TABLES = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",  # by entry
    "CREATE TABLE IF NOT EXISTS keys (key BLOB, run TEXT, entry BLOB, is_part INTEGER, "
    "PRIMARY KEY (key, run, entry)) WITHOUT ROWID",
)
_FIND = "SELECT run, entry, cost, is_part FROM keys JOIN spent ON row = entry WHERE key = ?"
_SEVERAL_QUESTIONS = 3  # strangers may share a greeting and an instruction

_Costs = dict[bytes, float]  # by entry


@dataclass
class _Links:
    """The entries of one run that a key leads to."""

    all: _Costs = field(default_factory=dict)
    whole: _Costs = field(default_factory=dict)  # those of which the key stands for the whole text


def spent_by(db: sqlite3.Connection, units: Iterable[Unit]) -> dict[bytes, float]:
    """Return the cost that each of the `units` has had in all runs, by its key."""

    @cache  # thousands of units may share a phrase
    def links_of(key: bytes) -> dict[str, _Links]:
        runs: defaultdict[str, _Links] = defaultdict(_Links)
        for run, entry, cost, is_part in db.execute(_FIND, (key,)):
            runs[run].all[entry] = cost
            if not is_part:
                runs[run].whole[entry] = cost
        return runs

    return {unit.key: _in_all_runs(unit, links_of) for unit in units}


def _in_all_runs(unit: Unit, links_of: Callable[[bytes], dict[str, _Links]]) -> float:
    # A run that goes on with a unit for each different row does not join them by their texts; see `migration.as_begun`.
    rows = () if unit.key == unit.digest else unit.read
    own = {unit.key, *(row.record_key for row in unit.read)} - {row.key for row in rows}
    texts = {key for row in rows for key in (row.key, *row.earlier_keys)}
    runs: defaultdict[str, dict[bytes, _Links]] = defaultdict(dict)
    for key in own.union(texts, *(row.part_keys for row in rows)):
        for run, links in links_of(key).items():
            runs[run][key] = links
    whole = {row.record_key for row in unit.read if not isinstance(row.content, str)}
    costs = []
    for run, found in runs.items():
        entry = _entry(run, unit)
        as_own = {key for key, links in found.items() if entry in links.all}
        is_known = _is_known(unit, found, as_own)
        entries = {key: links.all for key, links in found.items() if is_known or key in own or key in as_own}
        entries = {key: links.whole for key, links in found.items() if links.whole and key in texts} | entries
        costs.append(_in_one_run(entries, entry, whole))
    return math.fsum(costs)


def _is_known(unit: Unit, found: Mapping[bytes, _Links], as_own: Set[bytes]) -> bool:
    """Whether a run has had so much of a unit's text that each single part of it counts.

    Strangers share greetings and instructions. So it must have had all of it, or most of it: as rows, in several
    questions, or, for a person, in any way. What it has had `as_own`, in the unit's own entry, is left aside.
    """
    lengths = {key: length * (key not in as_own) for row in unit.read for key, length in row.text_lengths.items()}

    def share(keys: Set[bytes]) -> float:
        covered = {key for row in unit.read for key in row.text_lengths if key in keys or row.key in keys}
        return sum(lengths[key] for key in covered) / max(1, sum(lengths.values()))

    as_rows = {key for key, links in found.items() if links.whole}
    questions = {key for row in unit.read for key in row.question_keys if key in found}
    counts_parts = unit.is_person or len(questions) >= _SEVERAL_QUESTIONS
    return share(found.keys()) == 1 or share(found.keys() if counts_parts else as_rows) > 0.5


def _in_one_run(found: dict[bytes, _Costs], own: bytes, whole: set[bytes]) -> float:
    """Return the cost of the fewest entries that account for all keys that were `found`.

    `whole`: the keys of records that the unit has whole, and that may have been several pieces.
    """
    counted = next(({own: costs[own]} for costs in found.values() if own in costs), {})
    for key in sorted(found, key=lambda each: (each not in whole, len(found[each]), each)):
        costs = found[key]
        if not any(entry in costs for entry in counted):
            dearest = max(costs, key=lambda entry: (costs[entry], entry))
            counted |= costs if key in whole else {dearest: costs[dearest]}
    return math.fsum(map(math.sqrt, counted.values())) ** 2


def charge(db: sqlite3.Connection, run: str, unit: Unit, cost: float) -> None:
    """Add to what a unit has cost in a run."""
    entry = _entry(run, unit)
    db.execute("INSERT INTO spent VALUES (?, ?) ON CONFLICT DO UPDATE SET cost = cost + excluded.cost", (entry, cost))
    keys = {unit.key, *(key for row in unit.read for key in (row.key, row.record_key))}
    # Strangers share single phrases, but hardly a whole conversation of several questions.
    link(db, {row.key for row in unit.read if len(row.question_keys) > 1}, run, entry)
    link(db, keys, run, entry, is_part=unit.is_person)
    # Each key that `spent_by` asks for must lead to the unit's own entry. Otherwise another unit of the same run, such
    # as a conversation that ended earlier, would add to its cost, and one row could switch many others off.
    link(db, {key for row in unit.read for key in (*row.part_keys, *row.earlier_keys)}, run, entry, is_part=True)


def link(db: sqlite3.Connection, keys: Iterable[bytes], run: str, entry: bytes, *, is_part: bool = False) -> None:
    """Let an entry be found by these `keys`. `is_part`: whether each stands for only a part of its unit."""
    db.executemany("INSERT OR IGNORE INTO keys VALUES (?, ?, ?, ?)", [(key, run, entry, is_part) for key in keys])


def _entry(run: str, unit: Unit) -> bytes:
    return blake3.blake3(run.encode() + unit.key).digest(16)
