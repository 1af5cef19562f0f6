"""The account of what each row on this machine has spent, and a site's record of each protected run. Blocking.

The account is one file for all of a user's runs, links and wallets, and knows a row by its hash. A row that cannot
afford a whole run takes part with a smaller weight, down to 0. So no decision depends on any other row. It
pays as the run goes on, so a run that is given up leaves the rest of its budget.

The answers of a run are large, so they lie in the miner's folder, and the account has their digests. Each of the two
shows if the other is lost. The methods raise DiskFullError or RunDirectoryError.
"""

import math
import secrets
import sqlite3
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import blake3

from fedgpt2.config.data import EPSILON_RANGE
from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.storage.database import Database
from fedgpt2.system.storage.files import disk_errors, fsync_folder, make_private, state_folder, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.training.privacy.accounting import epsilon_of

_ANSWERS = "answers"  # in a miner's folder; it has a folder for each protected run
_LEAST_WEIGHT = 0.01  # less is what rounding leaves of a spent budget
_FULL_WEIGHT = 0.9  # a row with less is worth a line; an earlier start that counted it has taken only a hundredth
_LITTLE = 0.1  # of a run's cost
_ROUNDING = 1e-9  # of a sum of costs; `cost_of` leaves a thousand times as much to spare
_TABLES = (
    "CREATE TABLE IF NOT EXISTS spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS runs (run TEXT PRIMARY KEY, terms TEXT NOT NULL, key BLOB NOT NULL, "
    "counted TEXT, count BLOB, schedule BLOB, paid REAL NOT NULL DEFAULT 0, first_loss REAL, budget REAL)",
    "CREATE TABLE IF NOT EXISTS weights (run TEXT, row BLOB, weight REAL, PRIMARY KEY (run, row)) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS steps (run TEXT, step INTEGER, digest TEXT, PRIMARY KEY (run, step)) WITHOUT ROWID",
)


def account_file() -> Path:
    """Return the place of this user's account. It is no cache, because whoever deletes it forgets what is spent."""
    return state_folder() / "privacy.sqlite"


def discard_answers(miner_folder: Path, run_id: str) -> None:
    """Delete the stored answers of a run that has ended. The site then answers that run no more."""
    with disk_errors(miner_folder):
        for file in miner_folder.glob(f"{_ANSWERS}/{run_id[:8]}-*/*"):
            file.unlink()


class Account:
    """The open account. Costs are values of μ²; see `training.privacy.accounting`."""

    def __init__(self, file: Path, limit: float) -> None:
        """Open or create the `file`. `limit`: the most that a row may have spent after any use by this program."""
        with disk_errors(file):
            make_private(file.parent)
        self.file = file
        self.limit = limit
        self.database = Database(file)
        with self.database.transaction() as db:
            for statement in _TABLES:
                db.execute(statement)

    def close(self) -> None:
        """Close the file."""
        self.database.close()

    def spent(self, rows: Iterable[bytes]) -> dict[bytes, float]:
        """Return the cost that each of the `rows` has had so far."""
        with self.database.transaction() as db:
            found = {row: db.execute("SELECT cost FROM spent WHERE row = ?", (row,)).fetchone() for row in rows}
        return {row: entry[0] if entry else 0.0 for row, entry in found.items()}

    def affordable(self, rows: Iterable[bytes], cost: float) -> dict[bytes, float]:
        """Return the weight, 0 to 1, with which each row can afford `cost`.

        A row whose contribution is multiplied by its weight w spends w² times the cost.
        """
        left = {row: max(0.0, self.limit - spent) for row, spent in self.spent(rows).items()}
        weights = {row: min(1.0, math.sqrt(budget / cost)) for row, budget in left.items()}
        return {row: weight if weight >= _LEAST_WEIGHT else 0.0 for row, weight in weights.items()}

    def shortage(self, weights: Mapping[bytes, float], cost: float) -> str:
        """Return a line for the rows' owner if the `weights` that they can afford for `cost` are low; else none.

        The rows must not have paid yet.
        """
        short = [row for row, weight in weights.items() if weight < _FULL_WEIGHT]
        if not short:
            return ""
        spent = max(self.spent(short).values())
        left = max(0.0, self.limit - spent)
        line = f"{len(short):,} of your rows have spent up to ε = {epsilon_of(spent):.1f} in other runs"
        if left > _LITTLE * cost:
            return f"{line}; within your --privacy.epsilon, they give as much as in a run at ε = {epsilon_of(left):.1f}"
        needed = epsilon_of(spent + min(spent or math.inf, cost))
        line += ", and can give next to nothing within your --privacy.epsilon"
        if needed < EPSILON_RANGE[1]:
            line += f"; to use them, begin a new run with --privacy.epsilon {math.ceil(10 * needed) / 10:g}"
        return line

    def charge(self, weights: Mapping[bytes, float], cost: float) -> dict[bytes, float]:
        """Charge rows for `cost` at their `weights`, and return these; 0 for a row that cannot afford its own."""
        with self.database.transaction() as db:
            spent = self.spent(weights)
            limit = self.limit * (1 + _ROUNDING)
            paying = {row: weight if spent[row] + weight**2 * cost <= limit else 0.0 for row, weight in weights.items()}
            db.executemany(
                "INSERT INTO spent VALUES (?, ?) ON CONFLICT DO UPDATE SET cost = cost + excluded.cost",
                [(row, weight**2 * cost) for row, weight in paying.items()],
            )
        return paying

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

    def pay(self, schedule: bytes, rows: Iterable[bytes], cost: float, share: float) -> Mapping[bytes, float]:
        """Let the rows have paid this `share` of the `cost` of all steps; return the weights with which they take part.

        The first call begins the run, and fixes its `rows`. Also raises Refused if that had another `schedule`, or a
        higher limit, without which rows would drop out for good.
        """
        with self.account.database.transaction() as db:
            begun = self._field("schedule")
            if begun not in (None, schedule):
                raise _other_terms()
            if begun and self.account.limit < self._field("budget"):
                needed = math.ceil(round(10 * epsilon_of(self._field("budget")), 3)) / 10
                detail = f"you have begun this run with --privacy.epsilon {needed:g}; start again with that flag"
                raise Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.OWN_DATA_UNUSABLE)
            if not begun:
                db.execute("UPDATE runs SET budget = ? WHERE run = ?", (self.account.limit, self.name))
            weights = dict(db.execute("SELECT row, weight FROM weights WHERE run = ?", (self.name,)))
            if (due := share - self._field("paid")) > 0:
                weights = self.account.charge(weights if begun else self.account.affordable(rows, cost), due * cost)
                entries = [(self.name, *each) for each in weights.items()]
                db.executemany("INSERT OR REPLACE INTO weights VALUES (?, ?, ?)", entries)
                db.execute("UPDATE runs SET schedule = ?, paid = ? WHERE run = ?", (schedule, share, self.name))
            return weights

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
