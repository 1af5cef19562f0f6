"""The named data sets in a user's account, and to which of them a site's files belong. Blocking.

A file keeps its name from run to run, and the budget belongs to the name. If its records overlap those of another set,
the site stops until its owner has said whether both hold the same data. So what a site sends follows from its owner's
words, and never from an overlap. The functions raise DiskFullError or RunDirectoryError.
"""

import math
import os
import sqlite3
import tempfile
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import count
from pathlib import Path, PurePath
from typing import NamedTuple

from fedgpt2.config import DataSource, Privacy
from fedgpt2.config.data import NO_PERSON
from fedgpt2.config.privacy import EPSILON_RANGE
from fedgpt2.data.sites.own_records import OwnRecords
from fedgpt2.data.sites.sealed_set import PERSON
from fedgpt2.errors import UsageError
from fedgpt2.miner.site import earlier_accounts
from fedgpt2.miner.site.earlier_accounts import ROW
from fedgpt2.miner.site.marks import marks_of
from fedgpt2.protocol.identity.wallet import site_place
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.system.storage.database import Database, copy_untouched
from fedgpt2.system.storage.files import disk_errors, make_private, state_folder
from fedgpt2.terminal import shell_command, shell_flags
from fedgpt2.training.privacy.account import TABLES, shared_steps, spent_by
from fedgpt2.training.privacy.accounting import cost_of, epsilon_of
from fedgpt2.training.privacy.assumption import at_most

BY = " by "  # between `PERSON` and the column, in the unit of a set
_LITTLE = 0.1  # of a run's cost
_TABLES = (
    *TABLES,
    "CREATE TABLE IF NOT EXISTS files (place BLOB PRIMARY KEY, data_set TEXT)",
    "CREATE TABLE IF NOT EXISTS marks (mark INTEGER, data_set TEXT, PRIMARY KEY (mark, data_set)) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS apart (data_set TEXT, other TEXT, shared INTEGER, PRIMARY KEY (data_set, other))",
)


class Overlap(NamedTuple):
    """Another set, whose data a site's files may hold."""

    name: str
    finding: str  # as the words after the name of the files
    verdict: str  # the value of `--privacy.apart_from`; it has the size of an overlap that has grown


class OverlapError(UsageError):
    """A site's owner has not said whether their files hold the data of other sets."""

    def __init__(self, source: str, overlaps: Sequence[Overlap]) -> None:
        self.source = source
        self.overlaps = overlaps
        names, findings, verdicts = zip(*overlaps, strict=True)
        same, apart = shell_flags({"--privacy.same_as": names}), shell_flags({"--privacy.apart_from": verdicts})
        super().__init__(
            f"{source} {', and '.join(findings)}; if it is the same data, add {same}, so that it inherits what is "
            f"spent, and otherwise add {apart}"
        )


class DataSet(NamedTuple):
    """An entry of the account."""

    name: str
    unit: str
    units: int  # at its last sealing
    epsilon: float  # that it has spent, with the sets that hold the same data
    same_as: Sequence[str]
    files: Sequence[str]
    assumption: str  # on which `epsilon` rests, if any run has shared its noise


def account_file() -> Path:
    """Return the place of this user's account. It is no cache, because whoever deletes it forgets what is spent."""
    return state_folder() / "privacy.sqlite"


@contextmanager
def open_account(*, is_trial: bool = False) -> Iterator[Database]:
    """Yield this user's account; for a trial a copy of it, so that nothing is written."""
    file = account_file()
    with ExitStack() as stack:
        with disk_errors(file):
            if is_trial:
                file = Path(stack.enter_context(tempfile.TemporaryDirectory()), file.name)
                if account_file().exists():
                    copy_untouched(account_file(), file)
            make_private(file.parent)
        account = stack.enter_context(closing(Database(file)))
        with account.transaction() as db:
            for table in _TABLES:
                db.execute(table)
            earlier_accounts.carry_over(account)
        yield account


def data_sets(account: Database) -> list[DataSet]:
    """Return all sets, in the order of their names."""
    sets = account.rows("SELECT name, unit, units, budget FROM data_sets ORDER BY name")
    files = account.rows("SELECT place, data_set FROM files")
    return [
        DataSet(
            name,
            unit,
            units,
            epsilon_of(spent_by(account, name)),
            [other for other, *_, own in sets if own == budget and other != name],
            [os.fsdecode(place) for place, data_set in files if data_set == name],
            _assumption(account, name),
        )
        for name, unit, units, budget in sets
    ]


def known_person(account: Database, own: DataSource, privacy: Privacy) -> str:
    """Return the `--data.person` with which the set of these files has spent something; empty if it has not."""
    name = privacy.name or _name_at(account, own)
    units = account.rows("SELECT unit FROM data_sets WHERE name = ? AND cost > 0", name)
    return "".join(unit.partition(BY)[2] or NO_PERSON for (unit,) in units)


def settle(account: Database, own: DataSource, privacy: Privacy, records: OwnRecords, run: str = "") -> tuple[str, str]:
    """Enter the `records` of the files `own` into the account; return the name of their set, and its unit.

    `run`: the name of an earlier release's run with which they go on.
    Also raises OverlapError, and UsageError for an unknown set, or one that has spent its budget by another unit.
    """
    unit = f"{PERSON}{BY}{own.person_column.strip().casefold()}" if records.noun == PERSON else records.noun
    marks = marks_of(records.entries)
    with account.transaction() as db:
        name = privacy.name or _name_at(account, own) or _new_name(db, own)
        said = _verdicts(db, privacy)
        db.execute("INSERT OR IGNORE INTO data_sets (name, unit, budget) VALUES (?, ?, ?)", (name, unit, name))
        earlier = earlier_accounts.compare(account, records, run)
        same = {*privacy.same_as, *(earlier.same - {*said, *_apart(db, name)})}
        inherit(account, own, name, unit, same, earlier.finer)

        db.executemany("INSERT OR IGNORE INTO marks VALUES (?, ?)", ((mark, name) for mark in sorted(marks)))
        _check_overlaps(account, own, name, said, earlier.possible)
        db.execute("UPDATE data_sets SET units = ? WHERE name = ?", (len(records.sealed().units), name))
        db.execute("INSERT OR REPLACE INTO files VALUES (?, ?)", (_place(own), name))
    return name, unit


def inherit(
    account: Database, own: DataSource, name: str, unit: str, same: Collection[str], finer: Collection[str] = ()
) -> None:
    """Give a set one budget with the `same` ones. Raises UsageError if one is unknown, or has spent by another unit.

    `finer`: see `Comparison`.
    """
    with account.transaction() as db:
        _check_known(db, "--privacy.same_as", same)
        budget = "SELECT budget FROM data_sets WHERE name = ?"
        for other in same:
            db.execute(f"UPDATE data_sets SET budget = ({budget}) WHERE budget = ({budget})", (name, other))  # noqa: S608
        _check_unit(db, own, name, unit, finer)


def statement(account: Database, name: str, privacy: Privacy, *, in_run: bool = False) -> str:
    """Tell a site's owner what a set has spent, and what is left within their `privacy`.

    `in_run`: whether it has begun a run that is not complete. It then needs no new one.
    """
    spent, limit = spent_by(account, name), cost_of(privacy.limit)
    amount = f"ε = {epsilon_of(spent):.1f}" if spent else "nothing"
    line = f"the data set {name} has spent {amount}" + f" of its budget of ε = {privacy.limit:g}" * privacy.is_on
    if assumed := _assumption(account, name):
        line += f" ({assumed})"
    if not (spent and privacy.is_on):
        return line
    if limit - spent > _LITTLE * limit:
        return f"{line}; what is left gives as much as a run at ε = {epsilon_of(limit - spent):.1f}"
    if in_run:
        return f"{line}, this unfinished run included"
    needed = epsilon_of(spent + min(spent, limit))
    line += ", and has next to nothing left"
    if needed < EPSILON_RANGE[1]:
        line += f"; to use it again, begin a new run with --privacy.epsilon {math.ceil(10 * needed) / 10:g}"
    return line


def _assumption(account: Database, name: str) -> str:
    conditions = {}
    worst = spent_by(account, name)
    for run_id, sharing, cost in shared_steps(account, name):
        conditions[run_id] = f"in run {run_id} {at_most(len(sharing.keys) - sharing.honest, len(sharing.keys))}"
        worst += (sharing.honest - 1) * cost
    if not conditions:
        return ""
    return f"if {', and '.join(conditions.values())}; ε = {epsilon_of(worst):.1f} if all others are"


def _place(own: DataSource) -> bytes:
    return os.fsencode(site_place(own.source))


def _name_at(account: Database, own: DataSource) -> str:
    return "".join(name for (name,) in account.rows("SELECT data_set FROM files WHERE place = ?", _place(own)))


def _new_name(db: sqlite3.Connection, own: DataSource) -> str:
    taken = {name for (name,) in db.execute("SELECT name FROM data_sets")}
    last = PurePath(_place(own).decode(errors="replace")).name
    first = "".join(each if each.isalnum() or each in "._-" else "_" for each in last).lstrip("-") or "data"
    return next(name for number in count(1) if (name := f"{first}-{number}" if number > 1 else first) not in taken)


def _check_known(db: sqlite3.Connection, flag: str, names: Collection[str]) -> None:
    known = {name for (name,) in db.execute("SELECT name FROM data_sets")}
    if unknown := sorted(set(names) - known):
        listing = shell_command("fedgpt2 data budgets")
        raise UsageError(f"{flag} {unknown[0]}: there is no such data set; to list them, enter: {listing}")


def _verdicts(db: sqlite3.Connection, privacy: Privacy) -> dict[str, int]:
    """Return the sets of `apart_from`, each with the overlap that it names, or 0. Raises UsageError."""
    known = {name for (name,) in db.execute("SELECT name FROM data_sets")}
    apart: dict[str, int] = {}
    for value in privacy.apart_from:
        name, _, size = value.rpartition(":")
        apart |= {name: int(size)} if value not in known and size.isdecimal() else {value: 0}
    _check_known(db, "--privacy.apart_from", apart)
    if both := sorted(apart.keys() & privacy.same_as):
        raise UsageError(f"--privacy.same_as and --privacy.apart_from both name {both[0]}; leave one out")
    return apart


def _check_unit(db: sqlite3.Connection, own: DataSource, name: str, unit: str, finer: Collection[str]) -> None:
    """Give all sets with the same data this unit. Raises UsageError if one has spent by another, which says nothing."""
    query = (
        "SELECT b.name, b.unit, b.cost + b.earlier_cost FROM data_sets a JOIN data_sets b USING (budget) "
        "WHERE a.name = ?"
    )
    as_earlier = PERSON if unit.startswith(PERSON) else ROW  # earlier releases had only these two
    for other, had, cost in db.execute(query, (name,)).fetchall():
        if not cost:  # a site that has sealed it by its former unit can then pay nothing
            db.execute("UPDATE data_sets SET unit = ? WHERE name = ?", (unit, other))
        elif had not in (unit, as_earlier) or other in finer:
            noun, _, column = had.partition(BY)
            flag = {"--data.person": column or "COLUMN"} if noun == PERSON else {"--data.record": noun}
            before = f", with {shell_flags(flag)}" if noun in (PERSON, "line", "paragraph") else ""
            before += ", after giving that column its former name" * bool(column and unit.startswith(PERSON))
            anew = shell_flags({"--privacy.name": _new_name(db, own), "--privacy.apart_from": other})
            former = "smaller units, or more for one than for the rest" if had == as_earlier else f"each {had}"
            raise UsageError(
                f"{own.source}: the data set {other} has spent for {former}, which gives no ε for each {unit}; "
                f"read it as before{before}, or begin a budget that ignores those runs with {anew}"
            )


def _apart(db: sqlite3.Connection, name: str) -> dict[str, int]:
    """Return the sets that the owner has kept apart from one, each with the number of marks that both had then."""
    return dict(db.execute("SELECT other, shared FROM apart WHERE data_set = ?", (name,)))


def _check_overlaps(
    account: Database, own: DataSource, name: str, said: dict[str, int], earlier: dict[str, int]
) -> None:
    """Raise OverlapError unless the owner has kept each overlapping set apart, when the overlap was no smaller.

    `said`: see `_verdicts`. `earlier`: see `Comparison.possible`.
    """
    db = account.connection
    query = "SELECT other.data_set, count(*) FROM marks AS own JOIN marks AS other USING (mark) WHERE own.data_set = ?"
    shared = Counter(earlier)
    shared.update(dict(db.execute(f"{query} GROUP BY 1", (name,))))
    apart = _apart(db, name)
    for named, size in said.items():  # a flag that stays in a script must not accept whatever comes later
        apart[named] = most = max(size, apart.get(named, shared[named]))
        db.executemany("REPLACE INTO apart VALUES (?, ?, ?)", [(name, named, most), (named, name, most)])
    overlaps = []
    for other in data_sets(account):
        size = shared.get(other.name, -1)
        if name not in (other.name, *other.same_as) and size > apart.get(other.name, -1):
            units = many(other.units, other.unit.partition(BY)[0])
            about = f"data set {other.name} ({units}; it has spent ε = {other.epsilon:.1f})"
            finding = f"overlaps the earlier {about}" if size else f"may be the {about} of an earlier release"
            overlaps.append(Overlap(other.name, finding, f"{other.name}:{size}" if other.name in apart else other.name))
    if overlaps:
        raise OverlapError(own.source, overlaps)
