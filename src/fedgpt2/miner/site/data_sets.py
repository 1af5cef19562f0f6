"""The named data sets in a user's account, and to which of them a site's files belong. Blocking.

A file keeps its name from run to run, and the budget belongs to the name. If its records overlap those of another set,
the site stops until its owner has said whether both hold the same data. So what a site sends follows from its owner's
words, and never from an overlap. The functions raise DiskFullError or RunDirectoryError.
"""

import math
import os
import sqlite3
import tempfile
from collections.abc import Iterator, Sequence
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
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.system.storage.database import Database, copy_untouched
from fedgpt2.system.storage.files import disk_errors, make_private, state_folder
from fedgpt2.terminal import shell_command, shell_flags, shell_word
from fedgpt2.training.privacy.account import TABLES, spent_by
from fedgpt2.training.privacy.accounting import cost_of, epsilon_of

_BY = " by "  # between `PERSON` and the column, in the unit of a set
_LITTLE = 0.1  # of a run's cost
_TABLES = (
    *TABLES,
    "CREATE TABLE IF NOT EXISTS files (place BLOB PRIMARY KEY, data_set TEXT)",
    "CREATE TABLE IF NOT EXISTS marks (mark INTEGER, data_set TEXT, PRIMARY KEY (mark, data_set)) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS apart (data_set TEXT, other TEXT, shared INTEGER, PRIMARY KEY (data_set, other))",
)


class OverlapError(UsageError):
    """A site's files may hold the data of other sets, and their owner has not said whether they do."""

    def __init__(self, source: str, findings: dict[str, str]) -> None:
        """`findings`: what is known of each of these sets, by its name."""
        self.findings = {name: f"{source} {finding}" for name, finding in findings.items()}
        names = " ".join(map(shell_word, findings))
        super().__init__(
            f"{source} {', and '.join(findings.values())}; if it is the same data, add --privacy.same_as {names}, so "
            f"that it inherits what is spent, and otherwise add --privacy.apart_from {names}"
        )


class DataSet(NamedTuple):
    """An entry of the account."""

    name: str
    unit: str
    units: int  # at its last sealing
    epsilon: float  # that it has spent, with the sets that hold the same data
    same_as: Sequence[str]
    files: Sequence[str]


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
        )
        for name, unit, units, budget in sets
    ]


def known_person(account: Database, own: DataSource, privacy: Privacy) -> str:
    """Return the `--data.person` with which the set of these files has spent something; empty if it has not."""
    name = privacy.name or _name_at(account, own)
    units = account.rows("SELECT unit FROM data_sets WHERE name = ? AND cost > 0", name)
    return "".join(unit.partition(_BY)[2] or NO_PERSON for (unit,) in units)


def settle(account: Database, own: DataSource, privacy: Privacy, records: OwnRecords) -> str:
    """Enter the `records` of the files `own` into the account, and return the name of their set.

    Also raises OverlapError, and UsageError for an unknown set, or one that has spent its budget by another unit.
    """
    unit = f"{PERSON}{_BY}{own.person_column.strip().casefold()}" if records.noun == PERSON else records.noun
    marks = marks_of(records.entries)
    with account.transaction() as db:
        name = privacy.name or _name_at(account, own) or _new_name(db, own)
        _check_known(db, privacy)
        db.execute("INSERT OR IGNORE INTO data_sets (name, unit, budget) VALUES (?, ?, ?)", (name, unit, name))
        earlier = earlier_accounts.compare(account, records)
        for other in {*privacy.same_as, *(earlier.same - {*privacy.apart_from, *_apart(db, name)})}:
            budget = "SELECT budget FROM data_sets WHERE name = ?"
            db.execute(f"UPDATE data_sets SET budget = ({budget}) WHERE budget = ({budget})", (name, other))  # noqa: S608
        _check_unit(db, own, name, unit)

        db.executemany("INSERT OR IGNORE INTO marks VALUES (?, ?)", ((mark, name) for mark in sorted(marks)))
        _check_overlaps(account, own, name, privacy.apart_from, earlier.doubtful)
        db.execute("UPDATE data_sets SET unit = ?, units = ? WHERE name = ?", (unit, len(records.sealed().units), name))
        db.execute("INSERT OR REPLACE INTO files VALUES (?, ?)", (_place(own), name))
    return name


def statement(account: Database, name: str, privacy: Privacy, *, in_run: bool = False) -> str:
    """Tell a site's owner what a set has spent, and what is left within their `privacy`.

    `in_run`: whether it has begun a run that is not complete. It then needs no new one.
    """
    spent, limit = spent_by(account, name), cost_of(privacy.limit)
    amount = f"ε = {epsilon_of(spent):.1f}" if spent else "nothing"
    line = f"the data set {name} has spent {amount}" + f" of its budget of ε = {privacy.limit:g}" * privacy.is_on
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


def _place(own: DataSource) -> bytes:
    source = own.source.removeprefix("text:").removeprefix("parquet:")
    return os.fsencode(source if "://" in source else os.path.realpath(os.path.expanduser(source)))


def _name_at(account: Database, own: DataSource) -> str:
    return "".join(name for (name,) in account.rows("SELECT data_set FROM files WHERE place = ?", _place(own)))


def _new_name(db: sqlite3.Connection, own: DataSource) -> str:
    taken = {name for (name,) in db.execute("SELECT name FROM data_sets")}
    last = PurePath(_place(own).decode(errors="replace")).name
    first = "".join(each if each.isalnum() or each in "._-" else "_" for each in last).lstrip("-") or "data"
    return next(name for number in count(1) if (name := f"{first}-{number}" if number > 1 else first) not in taken)


def _check_known(db: sqlite3.Connection, privacy: Privacy) -> None:
    known = {name for (name,) in db.execute("SELECT name FROM data_sets")}
    for flag, names in (("--privacy.same_as", privacy.same_as), ("--privacy.apart_from", privacy.apart_from)):
        if unknown := [name for name in names if name not in known]:
            listing = shell_command("fedgpt2 data budgets")
            raise UsageError(f"{flag} {unknown[0]}: there is no such data set; to list them, enter: {listing}")
    if both := sorted({*privacy.same_as} & {*privacy.apart_from}):
        raise UsageError(f"--privacy.same_as and --privacy.apart_from both name {both[0]}; leave one out")


def _check_unit(db: sqlite3.Connection, own: DataSource, name: str, unit: str) -> None:
    """Raise UsageError if the same data has had another unit, whose spending says nothing of this one."""
    query = "SELECT b.name, b.unit, b.cost FROM data_sets AS a JOIN data_sets AS b USING (budget) WHERE a.name = ?"
    noun = unit.partition(_BY)[0]
    for other, had, cost in db.execute(query, (name,)).fetchall():
        had_noun, _, column = had.partition(_BY)
        # Another file may call the column of its persons otherwise, and earlier releases had only rows and persons.
        is_alike = (
            had == unit or (had_noun == noun and not (other == name and column)) or (had == ROW and noun != PERSON)
        )
        if is_alike or (other == name and not cost and had not in (ROW, PERSON)):
            continue
        flag = {"--data.person": column or "COLUMN"} if had_noun == PERSON else {"--data.record": had_noun}
        is_flag = had_noun in (PERSON, "line", "paragraph")
        anew = shell_flags({"--privacy.name": _new_name(db, own), "--privacy.apart_from": other})
        raise UsageError(
            f"{own.source}: the data set {other} has spent for each {had}, which gives no ε for each {unit}; "
            f"read it as before{f', with {shell_flags(flag)}' * is_flag}, or begin a budget that ignores those runs "
            f"with {anew}"
        )


def _apart(db: sqlite3.Connection, name: str) -> dict[str, int]:
    """Return the sets that the owner has kept apart from one, each with the number of marks that both had then."""
    return dict(db.execute("SELECT other, shared FROM apart WHERE data_set = ?", (name,)))


def _check_overlaps(account: Database, own: DataSource, name: str, said: Sequence[str], doubtful: set[str]) -> None:
    """Raise OverlapError unless the owner has `said` of each overlap that it is none, now or when it was as large."""
    db = account.connection
    query = "SELECT other.data_set, count(*) FROM marks AS own JOIN marks AS other USING (mark) WHERE own.data_set = ?"
    shared = dict.fromkeys([*doubtful, *said], 0) | dict(db.execute(f"{query} GROUP BY 1", (name,)))
    pairs = [(*pair, shared[other]) for other in said for pair in ((name, other), (other, name))]
    db.executemany("INSERT OR REPLACE INTO apart VALUES (?, ?, ?)", pairs)
    apart = _apart(db, name)
    findings = {}
    for other in data_sets(account):
        if name not in (other.name, *other.same_as) and shared.get(other.name, -1) > apart.get(other.name, -1):
            units = many(other.units, other.unit.partition(_BY)[0])
            about = f"{other.name} ({units}; it has spent ε = {other.epsilon:.1f})"
            findings[other.name] = (
                f"overlaps the earlier data set {about}"
                if shared[other.name]
                else f"may be the data set {about} of an earlier release"
            )
    if findings:
        raise OverlapError(own.source, findings)
