"""Carry over what releases 0.8 and 0.9 have written to the account (formats 1 and 2). Blocking.

They kept a budget for each *row*: a conversation with all others of its question, or a piece of a text. Each of their
runs becomes a data set, which has spent what its rows have. Their tables stay, but take no further
payment, since such a release cannot see what this one spends. They have only hashes, and a row that is now
read otherwise has other ones.
"""

import heapq
import json
from collections import Counter, defaultdict
from collections.abc import Iterable
from dataclasses import replace
from functools import cache
from typing import Any, NamedTuple

import blake3
import msgspec
import numpy as np

from fedgpt2.data.formats.record_values import is_missing
from fedgpt2.data.packing.examples import Example
from fedgpt2.data.sites.own_records import Entry, OwnRecords
from fedgpt2.data.sites.sealed_set import PERSON, Record, SealedSet, Unit
from fedgpt2.miner.site.marks import folded
from fedgpt2.model.chat.messages import Chat
from fedgpt2.protocol.sites import Count
from fedgpt2.system.storage.database import Database
from fedgpt2.training.privacy.sizes import Sizes, cells_of

ROW = "row"  # the unit of such a set, unless it had persons
STEP_SHARE = 0.99  # of the cost of such a run
_FIRST = "0.8.0"  # in format 2, the run of the entries of format 1
_ROUNDING = 1e-9
_PIECE_BYTES = 1000  # the most of a row of plain text
_CLOSING = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",
    "CREATE TRIGGER closed BEFORE INSERT ON spent "
    "BEGIN SELECT RAISE(ABORT, 'a later release keeps this account; upgrade fedgpt2'); END",
)
_USUAL_ROW = Example(np.zeros(33, np.uint32), np.arange(33) > 24)  # from which its deadlines begin


class Comparison(NamedTuple):
    """The names of the sets of earlier releases, by what a file has to do with them."""

    same: set[str]  # it has most of their rows, or they have most of its units
    possible: dict[str, int]  # all that cannot be ruled out, each with the number of shared rows
    finer: set[str]  # that may have had one of its units as several, or have charged one more than all others


def carry_over(account: Database) -> None:
    """Enter their runs and data sets, and close their tables; once, and within a transaction."""
    if account.has_table("closed"):
        return
    db = account.connection
    for statement in _CLOSING:
        db.execute(statement)
    if not account.has_table("runs"):
        return
    counts = {_name(run): count for run, count in account.rows("SELECT run, count FROM runs WHERE count IS NOT NULL")}
    (costs, _), units = _costs(account), Counter(name for name, _ in _entries(account))
    for name, cost in costs.items():
        unit = PERSON if name in counts and json.loads(counts[name]).get("persons") else ROW
        entry = name, unit, name, units[name], cost
        db.execute("INSERT INTO data_sets (name, unit, budget, units, earlier_cost) VALUES (?, ?, ?, ?, ?)", entry)
    db.execute(
        "INSERT INTO site_runs (run, terms, key, count, schedule, paid, first_loss) "
        "SELECT run, terms, key, count, schedule, paid, first_loss FROM runs"
    )


def compare(account: Database, records: OwnRecords, run: str = "") -> Comparison:
    """Find the sets that have had the rows of a file. One record cannot turn a set from `same` into none of these.

    Without a shared row, a set may still have had the file, read otherwise. Only the other sites of a `run` with which
    the file goes on are ruled out.
    """
    sets = dict(account.rows("SELECT name, units FROM data_sets WHERE earlier_cost > 0"))
    found = _matches(account, records.entries) if sets else []
    dear = _costs(account)[1] if sets else set()
    units = len({each.unit for each in found})
    # They cut plain text at any line break, and at the latest after so many bytes.
    has_pieces = records.noun == "paragraph" or (
        records.noun != PERSON and any(_is_long(each.record) for each in found)
    )
    comparison = Comparison(set(), {}, set())
    for name, size in sets.items():
        own = [each for each in found if name in each.entries]
        common: dict[object, set[bytes]] = {}  # by unit, the entries that have had all its records which are found
        for each in own:
            common[each.unit] = common.get(each.unit, each.entries[name]) & each.entries[name]
        shared = min(len(common), len({each.record.digest for each in own}))
        if shared >= max(2, min(size, units) / 2):
            comparison.same.add(name)
        if shared or not (run and name.startswith(_name(run[:9]))):
            comparison.possible[name] = shared
        had_messages = records.noun == "conversation" and not any(name in each.whole_in for each in own)
        if has_pieces or had_messages or not all(common.values()) or any(each.entries[name] & dear for each in own):
            comparison.finer.add(name)
    return comparison


def units_of(account: Database, run: str, sealed: SealedSet) -> SealedSet | None:
    """Return the units with which such a release has begun a run. Each keeps its key, which decides its step.

    Returns None unless each of them is one whole unit of `sealed`, and all have had the same weight: otherwise the
    run's noise has not covered its records, or one of them would decide the weight of all.
    """
    members = [member for member in _members(account, run) if member[2]]
    by_digest = defaultdict(list)
    for unit in sealed.units:
        by_digest[_unit_digest(unit)].append(unit)
    is_person = sealed.noun == PERSON
    found = {key: unit for key, digest, _ in members for unit in by_digest[digest] if unit.key == key or not is_person}
    has_one_weight = len({weight for *_, weight in members}) == 1
    if len(found) < len(members) or not has_one_weight or _count(account, run).persons != is_person:
        return None
    training = {unit.key for unit in found.values()}
    units = [replace(unit, key=key, is_held_out=False) for key, unit in found.items()]
    units += (unit for unit in sealed.side(held_out=True) if unit.key not in training)
    return SealedSet(sealed.noun, sorted(units, key=lambda unit: unit.key))


def go_on(account: Database, run: str, data: tuple[str, str, str]) -> None:
    """Let such a run go on with its `units_of`. `data`: see `RunRecord.open`."""
    weight = max(weight for *_, weight in _members(account, run))
    sizes = Sizes((_count(account, run).rows * cells_of([_USUAL_ROW], is_held_out=False)).tolist(), 1.0, weight)
    account.connection.execute(
        "UPDATE site_runs SET data_set = ?, unit = ?, sealed = ?, sizes = ?, weight = ? WHERE run = ?",
        (*data, msgspec.json.encode(sizes), weight, run),
    )


def set_of(account: Database, run: str) -> str:
    """Return the name of the data set on which such a release has begun a run."""
    rows = {key for key, *_ in _members(account, run)}
    return next((name for name, entry in _first_entries(account) if entry in rows), _name(run))


def has_same_split(account: Database, run_id: str, sealed: SealedSet) -> bool:
    """Whether a site of such a release has trained only on rows that `sealed` has, and does not hold out."""
    is_person = sealed.noun == PERSON  # whose id could have been given to somebody else

    def hashes(unit: Unit) -> list[bytes]:
        return [_unit_digest(unit)] if is_person else [key for record in unit.records for key in _keys(record)]

    training, held_out = (
        {key for unit in sealed.side(held_out=side) for key in hashes(unit)} for side in (False, True)
    )
    runs = _rows(account, "runs", "SELECT run FROM runs WHERE substr(run, 1, 9) = ?", f"{run_id[:8]}-")
    begun = ({digest if is_person else key for key, digest, _ in _members(account, run)} for (run,) in runs)
    return any(keys and keys <= training - held_out for keys in begun)


def _name(run: str) -> str:
    """Return the name of the set of a run, or of one of its counts: the beginnings of its id and of the site's."""
    return f"run-{run[:13]}"


def _count(account: Database, run: str) -> Count:
    ((count,),) = account.rows("SELECT count FROM runs WHERE run = ?", run)
    return msgspec.json.decode(count, type=Count) if count else Count(rows=0, conversations=False)


def _rows(account: Database, table: str, query: str, *values: object) -> list[tuple[Any, ...]]:
    return account.rows(query, *values) if account.has_table(table) else []


def _members(account: Database, run: str) -> list[tuple[bytes, bytes, float]]:
    """Return the key, the digest and the weight of each unit of a run."""
    first = _rows(account, "weights", "SELECT row, row, weight FROM weights WHERE run = ?", run)
    return first or _rows(account, "members", "SELECT unit, digest, weight FROM members WHERE run = ?", run)


def _first_entries(account: Database) -> list[tuple[str, bytes]]:
    """Return those of format 1, each with its set. An entry is the digest of a row, for all runs together."""
    later = {entry for (entry,) in _rows(account, "keys", "SELECT entry FROM keys WHERE run != ?", _FIRST)}
    members = _rows(account, "weights", "SELECT row, run FROM weights")
    runs = dict(members + _rows(account, "members", "SELECT digest, run FROM members WHERE unit = digest"))
    rows = (row for (row,) in account.rows("SELECT row FROM spent WHERE cost > 0") if row not in later)
    return [(_name(runs[row]) if row in runs else f"counted-{_FIRST}", row) for row in rows]


def _entries(account: Database) -> list[tuple[str, bytes]]:
    """Return each set with each of its entries; of a run that has begun, without those of its counts."""
    found = _rows(account, "keys", "SELECT DISTINCT run, entry FROM keys WHERE run != ?", _FIRST)
    begun = {_name(run) for run, _ in found if " count " not in run}
    second = [(_name(run), entry) for run, entry in found if " count " not in run or _name(run) not in begun]
    return _first_entries(account) + second


def _costs(account: Database) -> tuple[dict[str, float], set[bytes]]:
    """Return what each set has spent, and the entries that have spent more.

    The steps of a run, and each of its counts, have cost what their two dearest entries have. So no single row decides.
    """
    spent = dict(account.rows("SELECT row, cost FROM spent WHERE cost > 0"))
    groups = defaultdict(list)
    for name, entry in _first_entries(account):
        groups[name, _FIRST].append(entry)
    for run, entry in _rows(account, "keys", "SELECT DISTINCT run, entry FROM keys WHERE run != ?", _FIRST):
        groups[_name(run), run] += [entry] * (entry in spent)
    costs: defaultdict[str, float] = defaultdict(float)
    dear = set()
    for (name, _), entries in groups.items():
        cost = min(heapq.nlargest(2, (spent[entry] for entry in entries)), default=0.0)
        costs[name] += cost
        dear |= {entry for entry in entries if spent[entry] > cost * (1 + _ROUNDING)}
    return {name: cost for name, cost in costs.items() if cost}, dear


class _Match(NamedTuple):
    """A record of a file, with what the sets have had of it."""

    unit: object
    record: Record
    entries: dict[str, set[bytes]]  # by set
    whole_in: set[str]  # the sets that have had more of it than its questions


def _matches(account: Database, entries: Iterable[Entry]) -> list[_Match]:
    first = {entry: name for name, entry in _first_entries(account)}

    @cache  # thousands of records may share a phrase
    def links_of(key: bytes) -> list[tuple[str, bytes]]:
        links = [(_FIRST, key), *_rows(account, "keys", "SELECT run, entry FROM keys WHERE key = ?", key)]
        return [(first.get(entry, "") if run == _FIRST else _name(run), entry) for run, entry in links]

    found = []
    for each in entries:  # by text, and not by id, which made-up rows have too
        digest, written = _keys(each.record)
        values = sorted(str(value) for row in each.rows for value in row.values() if not is_missing(value))
        whole = [*links_of(digest), *links_of(_hash("record", values))]
        by_set = defaultdict(set)
        for name, entry in (*whole, *links_of(written)):
            by_set[name].add(entry)
        found.append(_Match(each.person or each.record.digest, each.record, dict(by_set), {name for name, _ in whole}))
    return found


def _is_long(record: Record) -> bool:
    return isinstance(record.content, str) and len(record.content.encode()) > _PIECE_BYTES


def _keys(record: Record) -> tuple[bytes, bytes]:
    """Return the hashes that a record had as a row: that of all its content, and that of its text or questions."""
    value: object = record.content
    written = record.content
    if isinstance(written, Chat):
        value = {"messages": written.messages, "tools": written.tools, "variables": written.variables, "place": ""}
        written = " ".join(each.content for each in written.messages if each.role == "user")
    digest = blake3.blake3(json.dumps(msgspec.to_builtins(value), sort_keys=True).encode()).digest(16)
    return digest, _hash("text", folded(written))


def _unit_digest(unit: Unit) -> bytes:
    digests = sorted({_keys(record)[0] for record in unit.records})
    return digests[0] if len(digests) == 1 else blake3.blake3(b"".join(digests)).digest(16)


def _hash(kind: str, value: object) -> bytes:
    return blake3.blake3(json.dumps([kind, value]).encode()).digest(16)
