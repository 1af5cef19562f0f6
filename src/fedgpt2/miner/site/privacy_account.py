"""The account of what each unit on this machine has spent, and a site's record of each protected run. Blocking.

The account is one file for all of a user's runs, links and wallets, and knows units by hashes (`site.budget`). A unit
that cannot afford a whole run takes part with a smaller weight, down to 0. So no decision depends on any other unit of
the run. It pays as the run goes on, so a run that is given up leaves the rest of its budget.

The answers of a run are large, so they lie in the miner's folder, and the account has their digests. Each of the two
shows if the other is lost. The methods raise DiskFullError or RunDirectoryError.
"""

import math
import secrets
import sqlite3
from collections.abc import Callable, Container, Iterable, Sequence
from contextlib import closing
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import blake3
import msgspec

from fedgpt2.config.privacy import EPSILON_RANGE, Privacy
from fedgpt2.data.sites.protected_rows import Unit, Units
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.site import budget, migration
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import Schedule
from fedgpt2.reporting.observe.formatting import many
from fedgpt2.system.storage.database import Database
from fedgpt2.system.storage.files import disk_errors, fsync_folder, make_private, state_folder, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.training.privacy.accounting import cost_of, epsilon_of

_ANSWERS = "answers"  # in a miner's folder; it has a folder for each protected run
_LEAST_WEIGHT = 0.01  # less is what rounding leaves of a spent budget
_LITTLE = 0.1  # of a run's cost
_ROUNDING = 1e-9  # of a sum of costs; `cost_of` leaves a thousand times as much to spare
_TABLES = (
    *budget.TABLES,
    "CREATE TABLE IF NOT EXISTS runs (run TEXT PRIMARY KEY, terms TEXT NOT NULL, key BLOB NOT NULL, "
    "counted TEXT, count BLOB, schedule BLOB, paid REAL NOT NULL DEFAULT 0, first_loss REAL, budget REAL)",
    "CREATE TABLE IF NOT EXISTS members (run TEXT, unit BLOB, digest BLOB, weight REAL, paid REAL, "
    "PRIMARY KEY (run, unit)) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS steps (run TEXT, step INTEGER, digest TEXT, PRIMARY KEY (run, step)) WITHOUT ROWID",
)


def account_file() -> Path:
    """Return the place of this user's account. It is no cache, because whoever deletes it forgets what is spent."""
    return state_folder() / "privacy.sqlite"


def members_in(run_id: str) -> list[set[tuple[bytes, bytes]]]:
    """Return the keys and digests of the units with which each of this user's sites has begun a run. Writes nothing."""
    if not account_file().exists():
        return []
    with closing(Database(account_file(), reading=True)) as database:
        query = "SELECT run, unit, digest FROM members WHERE substr(run, 1, 9) = ?"
        rows = database.rows(query, f"{run_id[:8]}-") if database.has_table("members") else []
    return [{(unit, digest) for run, unit, digest in rows if run == name} for name in {row[0] for row in rows}]


def discard_answers(miner_folder: Path, run_id: str) -> None:
    """Delete the stored answers of a run that has ended. The site then answers that run no more."""
    with disk_errors(miner_folder):
        for file in miner_folder.glob(f"{_ANSWERS}/{run_id[:8]}-*/*"):
            file.unlink()


def statement(units: Units, privacy: Privacy, *, in_run: bool = False) -> str:
    """Tell a site's owner what the `units` have spent, and what is left within their `privacy`.

    `in_run`: whether they have begun a run that is not complete. They then need no new one.
    """
    costs = []
    if account_file().exists():
        with closing(Account(account_file(), math.inf, units.all)) as account:
            costs = [cost for cost in account.spent(units.all).values() if cost]
    within = f" of their budget of ε = {privacy.limit:g}" if privacy.is_on else ""
    if not costs:
        return f"your {units.noun}s have used nothing{within}"
    spent = max(costs)
    whose = f"{len(costs):,} of your {many(len(units.all), units.noun)}"
    line = f"{whose} have spent up to ε = {epsilon_of(spent):.1f}{within}"
    if not privacy.is_on:
        return line
    limit = cost_of(privacy.limit)
    if limit - spent > _LITTLE * limit:
        return f"{line}; what is left gives as much as a run at ε = {epsilon_of(limit - spent):.1f}"
    if in_run:
        return f"{line}, this unfinished run included"
    needed = epsilon_of(spent + min(spent, limit))
    line += ", and have next to nothing left"
    if needed < EPSILON_RANGE[1]:
        line += f"; to use them again, begin a new run with --privacy.epsilon {math.ceil(10 * needed) / 10:g}"
    return line


class Account:
    """The open account. Costs are values of μ²; see `training.privacy.accounting`."""

    def __init__(self, file: Path, limit: float, units: Sequence[Unit]) -> None:
        """Open or create the `file` for a site with these `units`.

        `limit`: the most that a unit may have spent after any use by this program.
        """
        with disk_errors(file):
            make_private(file.parent)
        self.file = file
        self.limit = limit
        self.database = Database(file)
        with self.database.transaction() as db:
            for statement in _TABLES:
                db.execute(statement)
            migration.move_weights(db)
            migration.adopt_entries(db, units)

    def close(self) -> None:
        """Close the file."""
        self.database.close()

    def spent(self, units: Iterable[Unit]) -> dict[bytes, float]:
        """Return the cost that each of the `units` has had so far, by its key."""
        with self.database.transaction() as db:
            return budget.spent_by(db, units)

    def affordable(self, units: Iterable[Unit], cost: float) -> dict[bytes, float]:
        """Return the weight, 0 to 1, with which each unit can afford `cost`.

        A unit whose contribution is multiplied by its weight w spends w² times the cost.
        """
        left = {key: max(0.0, self.limit - spent) for key, spent in self.spent(units).items()}
        weights = {key: min(1.0, math.sqrt(each / cost)) for key, each in left.items()}
        return {key: weight if weight >= _LEAST_WEIGHT else 0.0 for key, weight in weights.items()}

    def charge(self, run: str, costs: Sequence[tuple[Unit, float]]) -> set[bytes]:
        """Charge each unit its cost in a `run`; return the keys of those that cannot afford it, and pay nothing.

        A unit that pays nothing gets an entry too, or it would be taken for the others with which it shares a text.
        """
        with self.database.transaction() as db:
            spent = self.spent(unit for unit, _ in costs)
            short = {unit.key for unit, cost in costs if spent[unit.key] + cost > self.limit * (1 + _ROUNDING)}
            for unit, cost in costs:
                budget.charge(db, run, unit, 0.0 if unit.key in short else cost)
        return short

    def record(self, miner_folder: Path, run: str, terms: str) -> "RunRecord":
        """Return the record of a run, and begin one with a fresh key if there is none.

        `run`: the run's id, followed by whatever else tells this site's part in it from all others.
        `terms`: a digest of all that must not change once a step has been answered.
        Also raises Refused if the terms have changed, or if the account or the answers are lost.
        """
        name = f"{run[:8]}-{blake3.blake3(run.encode()).hexdigest(16)}"
        answers = miner_folder / _ANSWERS
        with self.database.transaction() as db, disk_errors(answers):
            known = {each for (each,) in db.execute("SELECT run FROM runs")}
            if any(folder.name not in known for folder in answers.glob("*-*")):
                raise _lost(
                    f"{self.file} no longer knows what your rows have spent; restore it, or, to let them spend their "
                    f"whole budget once more, enter: {shell_command('rm -r', answers)}"
                )
            key = _key_for(db, name, terms)
        with disk_errors(answers):  # only now, so that no kill leaves a folder without its entry
            (answers / name).mkdir(mode=0o700, parents=True, exist_ok=True)
            fsync_folder(answers)
        return RunRecord(self, name, key, answers / name)


def _key_for(db: sqlite3.Connection, name: str, terms: str) -> bytes:
    found = db.execute("SELECT terms, key, schedule FROM runs WHERE run = ?", (name,)).fetchone()
    if found and found[0] == terms:
        return bytes(found[1])
    if found and found[2]:
        raise _other_terms()
    key = secrets.token_bytes(32)
    db.execute("INSERT OR REPLACE INTO runs (run, terms, key) VALUES (?, ?, ?)", (name, terms, key))
    return key


@dataclass(frozen=True)
class RunRecord:
    """What a site must remember of a protected run, so that no restart lets it answer anything twice."""

    account: Account
    name: str
    key: bytes  # the secret from which the rows of each step and all noise follow
    folder: Path  # of the answers

    def count(self, files: bytes, make: Callable[[], bytes]) -> bytes:
        """Return the stored answer to the question of the size, or else store the one that `make` returns.

        `make` runs in the same transaction, and must charge the rows. Until the run has begun, it runs anew if another
        run has gone on, or if the site's owner has changed the limit or the `files`. That is a digest on which the host
        has no influence, since it can tell whether the rows were counted anew.
        """
        with self.account.database.transaction() as db:
            (others,) = db.execute("SELECT total(paid) FROM runs WHERE run != ?", (self.name,)).fetchone()
            counted = f"{files.hex()} {self.account.limit} {others}"
            is_fixed = self._field("schedule") and self._field("count")
            if not is_fixed and self._field("counted") != counted:
                db.execute("UPDATE runs SET counted = ?, count = ? WHERE run = ?", (counted, make(), self.name))
            return bytes(self._field("count"))

    def first_loss(self, loss: float) -> float:
        """Return the first validation loss that the site has measured in the run; `loss` is the latest."""
        with self.account.database.transaction() as db:
            db.execute("UPDATE runs SET first_loss = ? WHERE run = ? AND first_loss IS NULL", (loss, self.name))
            first: float | None = self._field("first_loss")
        return loss if first is None else first

    def pay_for_count(
        self, units: Sequence[Unit], usable: Container[bytes], cost: float, share: float
    ) -> dict[bytes, float]:
        """Charge the `units` this `share` of a run's `cost`, at the weights that they can afford; return these.

        Those that are not `usable` get the weight 0. Each count is booked as a run of its own: the rows may be grouped
        otherwise before the steps begin, and within a run, a unit's own entry hides all others.
        """
        with self.account.database.transaction():
            weights = {key: weight * (key in usable) for key, weight in self.account.affordable(units, cost).items()}
            costs = [(unit, weights[unit.key] ** 2 * share * cost) for unit in units]
            self.account.charge(f"{self.name} count {secrets.token_hex(8)}", costs)
        return weights

    def pay(
        self, schedule: bytes, units: Sequence[Unit], usable: Container[bytes], cost: float, share: float
    ) -> dict[bytes, float]:
        """Let the members among the `units` have paid this `share` of all steps' `cost`; return their weights.

        The first call begins the run, and makes members of all `units` that are not held out; those that are not
        `usable` get the weight 0.
        Also raises Refused if that had another `schedule`, or a higher limit, without which units would drop out.
        """
        with self.account.database.transaction() as db:
            self._begin(db, schedule, units, usable, cost)
            members = self._members()
            keys = ((unit, (unit.key, unit.digest)) for unit in units if not unit.is_held_out)
            present = [(unit, *members[key]) for unit, key in keys if key in members]
            due = [(unit, weight**2 * (share - paid) * cost) for unit, weight, paid in present if share > paid]
            short = self.account.charge(self.name, due)
            weights = {unit.key: 0.0 if unit.key in short else weight for unit, weight, _ in present}
            db.executemany(
                "UPDATE members SET weight = ?, paid = ? WHERE run = ? AND unit = ?",
                [(weights[unit.key], share, self.name, unit.key) for unit, _ in due],
            )
            db.execute("UPDATE runs SET paid = max(paid, ?) WHERE run = ?", (share, self.name))
            return weights

    def _begin(
        self, db: sqlite3.Connection, schedule: bytes, units: Sequence[Unit], usable: Container[bytes], cost: float
    ) -> None:
        begun = self._field("schedule")
        if begun is None:
            self.account.charge(self.name, [(unit, 0.0) for unit in units if unit.is_held_out])
            units = [unit for unit in units if not unit.is_held_out]
            weights = self.account.affordable(units, cost)
            members = [(self.name, unit.key, unit.digest, weights[unit.key] * (unit.key in usable)) for unit in units]
            db.executemany("INSERT INTO members VALUES (?, ?, ?, ?, 0)", members)
            db.execute(
                "UPDATE runs SET schedule = ?, budget = ? WHERE run = ?", (schedule, self.account.limit, self.name)
            )
        elif begun != schedule:
            raise _other_terms()
        elif self.account.limit < self._field("budget"):
            needed = math.ceil(round(10 * epsilon_of(self._field("budget")), 3)) / 10
            detail = f"you have begun this run with --privacy.epsilon {needed:g}; start again with that flag"
            raise Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.OWN_DATA_UNUSABLE)

    def as_begun(self, units: Units) -> Units:
        """Return a site's units as the run groups their rows."""
        with self.account.database.transaction() as db:
            return units if units.are_persons else replace(units, all=migration.as_begun(db, self.name, units.all))

    def missing(self, units: Iterable[Unit]) -> tuple[int, int]:
        """Count the members that are not among the `units` as they were, and all members. No terms affect that."""
        members = self._members().keys()
        return len(members - {(unit.key, unit.digest) for unit in units}), len(members)

    def is_under_way(self) -> bool:
        """Whether the run has begun, and has steps left."""
        begun = "SELECT 1 FROM runs WHERE run = ? AND key = ? AND schedule IS NOT NULL"
        return bool(self.account.database.rows(begun, self.name, self.key)) and not self.is_complete()

    def is_complete(self) -> bool:
        """Whether the last step has been answered."""
        schedule = self._field("schedule")
        ((last,),) = self.account.database.rows("SELECT max(step) FROM steps WHERE run = ?", self.name)
        return bool(schedule) and last == msgspec.json.decode(schedule, type=Schedule).steps

    def _members(self) -> dict[tuple[bytes, bytes], tuple[float, float]]:
        """Return the weight of each, and the share of the steps for which it has paid, by its key and digest."""
        rows = self.account.database.rows("SELECT unit, digest, weight, paid FROM members WHERE run = ?", self.name)
        return {(unit, digest): (weight, paid) for unit, digest, weight, paid in rows}

    def answer(self, step: int) -> bytes | None:
        """Return the stored answer of a step; None if it is still to be computed.

        Also raises Refused if a later step was answered in its place, or if any answer is lost.
        """
        digests = dict(self.account.database.rows("SELECT step, digest FROM steps WHERE run = ?", self.name))
        with disk_errors(self.folder):
            if not all(self._file(each).exists() for each in digests):
                raise _lost(f"some of the answers in {self.folder} are gone, so this site answers its run no more")
            if not self._file(step).exists():
                _check_order(step, digests)
                return None
            content = self._file(step).read_bytes()
        self._enter(step, content)  # a kill may have come between the file and its entry
        return content

    def keep_answer(self, step: int, content: bytes) -> None:
        """Store the answer of a step, which may leave only after this. Also raises Refused, as `answer` does."""
        write_durably(self._file(step), content, mode=0o600)
        self._enter(step, content)

    def _enter(self, step: int, content: bytes) -> None:
        """Make `content` the only answer that the step can ever have, even if a copy of this site runs elsewhere."""
        digest = blake3.blake3(content).hexdigest()
        with self.account.database.transaction() as db:
            self._field("key")
            digests = dict(db.execute("SELECT step, digest FROM steps WHERE run = ?", (self.name,)))
            if step not in digests:
                _check_order(step, digests)
                db.execute("INSERT INTO steps VALUES (?, ?, ?)", (self.name, step, digest))
            elif digests[step] != digest:
                raise _lost(f"{self._file(step)} is not the answer that was sent, so this site cannot repeat it")

    def _file(self, step: int) -> Path:
        return self.folder / f"step-{step}"

    def _field(self, column: str) -> Any:  # noqa: ANN401  (the column's own type)
        """Return a column of the run's entry. Raises Refused if other terms have replaced that."""
        found = self.account.database.rows(f"SELECT {column} FROM runs WHERE run = ? AND key = ?", self.name, self.key)  # noqa: S608
        if not found:
            raise _other_terms()
        return found[0][0]


def _check_order(step: int, answered: Iterable[int]) -> None:
    """The proof for tied noise lets a host skip steps, but not choose their order."""
    if step < max(answered, default=0):
        detail = f"the host asks for step {step}, after a later one"
        raise Refused(Reason.WRONG_ASSIGNMENT, detail, public=PublicDetail.STEP_PASSED)


def _other_terms() -> Refused:
    detail = "the host has changed the terms of a run that has begun; a protected run is fixed"
    return Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.OTHER_TERMS)


def _lost(detail: str) -> Refused:
    return Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.RECORD_LOST)
