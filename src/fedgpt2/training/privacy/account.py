"""What each data set on this machine has spent, and a site's record of each protected run. Blocking.

Costs are values of μ²; see `accounting`. Data sets with the same `budget` hold the same data, so their costs add up.
The answers of a run are large, so they lie in the miner's folder, and the account has their digests. Each of the two
shows if the other is lost. All that writes raises DiskFullError or RunDirectoryError.
"""

import itertools
import math
import secrets
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NamedTuple

import blake3
import msgspec

from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.storage.database import Database
from fedgpt2.system.storage.files import disk_errors, fsync_folder, write_durably
from fedgpt2.terminal import shell_command
from fedgpt2.training.privacy.accounting import epsilon_of

TABLES = (
    "CREATE TABLE IF NOT EXISTS data_sets (name TEXT PRIMARY KEY, unit TEXT, budget TEXT, units INTEGER, "
    "cost REAL NOT NULL DEFAULT 0, earlier_cost REAL NOT NULL DEFAULT 0)",
    "CREATE TABLE IF NOT EXISTS site_runs (run TEXT PRIMARY KEY, terms TEXT, key BLOB, data_set TEXT, unit TEXT, "
    "sealed TEXT, count BLOB, schedule BLOB, sizes BLOB, weight REAL, step_cost REAL, first_loss REAL, "
    "mask_secret BLOB, sharing BLOB, "
    "taken REAL DEFAULT 0, paid REAL DEFAULT 0, misses INTEGER DEFAULT 0, reading_misses INTEGER DEFAULT 0)",
    "CREATE TABLE IF NOT EXISTS steps (run TEXT, step INTEGER, digest TEXT, PRIMARY KEY (run, step)) WITHOUT ROWID",
)
_ROUNDING = 1e-9  # of a sum of costs; `cost_of` leaves a thousand times as much to spare


class Sharing(msgspec.Struct, frozen=True):
    """With whom a run has shared its noise. If all others are hostile after all, its steps cost `honest` times more."""

    honest: int  # members, this site included, on whose noise the cost rests
    keys: dict[str, str]  # of the masks, by the hotkeys of all members


def spent_by(account: Database, data_set: str) -> float:
    """Return the cost of all runs on a data set, and on those that hold the same data."""
    query = "SELECT total(b.cost + b.earlier_cost) FROM data_sets a JOIN data_sets b USING (budget) WHERE a.name = ?"
    spent = float(account.rows(query, data_set)[0][0])
    # Sets that their owner has called the same only later may have been under one noise, where their norms add up.
    pairs = itertools.combinations(shared_steps(account, data_set), 2)
    return spent + sum(2 * math.sqrt(a.cost * b.cost) for a, b in pairs if a.run_id == b.run_id)


class SharedSteps(NamedTuple):
    """What one site has paid for its steps in a run with shared noise."""

    run_id: str  # its first eight digits
    sharing: Sharing
    cost: float


def shared_steps(account: Database, data_set: str) -> list[SharedSteps]:
    """Return those of a data set, and of the ones that hold the same data."""
    query = (
        "SELECT run, sharing, weight * weight * paid * step_cost FROM site_runs JOIN data_sets b ON data_set = b.name "
        "JOIN data_sets a USING (budget) WHERE a.name = ? AND sharing IS NOT NULL ORDER BY run"
    )
    found = account.rows(query, data_set)
    return [SharedSteps(run[:8], msgspec.json.decode(sharing, type=Sharing), cost) for run, sharing, cost in found]


@dataclass(frozen=True)
class RunRecord:
    """What a site must remember of a run, so that no restart lets it answer anything twice. Methods raise Refused."""

    account: Database
    limit: float  # the most that its data set may have spent after any payment
    folder: Path  # of its answers, with the name of the run
    key: bytes  # the secret from which the units of each step and all noise follow

    @classmethod
    def open(cls, account: Database, limit: float, folder: Path, terms: str, data: tuple[str, str, str]) -> "RunRecord":
        """Return the record of a run that has a schedule, and in which nothing may change; or else a fresh one.

        `terms`: their digest. `data`: the name of the data set, its unit, and the digest of its sealed units.
        """
        with account.transaction() as db, disk_errors(folder):
            known = {run for (run,) in db.execute("SELECT run FROM site_runs")}
            if any(each.name not in known for each in folder.parent.glob("*-*")):
                again = f"to let it spend its whole budget once more, enter: {shell_command('rm -r', folder.parent)}"
                raise _lost(f"the account no longer knows what your data has spent; restore it, or, {again}")
            query = "SELECT key, schedule, terms, data_set, unit, sealed FROM site_runs WHERE run = ?"
            key, schedule, *stored = db.execute(query, (folder.name,)).fetchone() or (b"", None)
            if not schedule:  # even for the same units, or a repeated count would show that none has changed
                key = secrets.token_bytes(32)
                db.execute("INSERT OR IGNORE INTO site_runs (run) VALUES (?)", (folder.name,))
                entry = "UPDATE site_runs SET (terms, key, data_set, unit, sealed, count) = (?, ?, ?, ?, ?, NULL)"
                db.execute(f"{entry} WHERE run = ?", (terms, key, *data, folder.name))
            elif stored != [terms, *data]:
                raise _other_terms() if stored[0] != terms else _lost("the run has begun with other units")
        with disk_errors(folder):  # only now, so that no kill leaves a folder without its entry
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
            fsync_folder(folder.parent)
        return cls(account, limit, folder, key)

    def __getitem__(self, column: str) -> Any:  # noqa: ANN401  (the column's own type)
        """Return a column of the run's entry, unless other terms have replaced that."""
        found = self.account.rows(f"SELECT {column} FROM site_runs WHERE key = ?", self.key)  # noqa: S608
        if not found:
            raise _other_terms()
        return found[0][0]

    def store(self, **columns: object) -> None:
        """Change columns of the run's entry."""
        with self.account.transaction() as db:
            for column, value in columns.items():
                db.execute(f"UPDATE site_runs SET {column} = ? WHERE key = ?", (value, self.key))  # noqa: S608

    def count(self, cost: float, share: float, make: Callable[[float], bytes]) -> bytes:
        """Return the stored count, or else pay this `share` of a run's `cost` for that of `make(weight)`."""
        with self.account.transaction():
            if not self["count"]:
                weight = self._affordable(cost, cost)
                self._charge(weight**2 * share * cost)
                self.store(count=make(weight))
            return bytes(self["count"])

    def mask_secret(self) -> bytes:
        """Return the secret of a member's masks and noise. Unlike `key`, it outlasts each start: others rely on it."""
        with self.account.transaction():
            self._check_only_member()
            self.store(mask_secret=self["mask_secret"] or secrets.token_bytes(32))
            return bytes(self["mask_secret"])

    def begin(
        self,
        schedule: bytes,
        cost: float,
        size_cost: float,
        step_cost: float,
        sizes: Callable[[float], bytes],
        sharing: Sharing | None = None,
    ) -> None:
        """Fix the schedule, the members and the units' weight, and pay for `sizes(weight)`, unless the run has begun.

        `cost`: the most that the run may take, with all its counts.
        """
        shared = msgspec.json.encode(sharing) if sharing else None
        with self.account.transaction():
            if not self["schedule"]:
                weight = self._affordable(size_cost + step_cost, cost)
                self._charge(weight**2 * size_cost)
                self.store(schedule=schedule, weight=weight, step_cost=step_cost, sizes=sizes(weight), sharing=shared)
            elif (self["schedule"], self["sharing"]) != (schedule, shared):
                raise _other_terms()
            if sharing:
                self._check_only_member()

    def pay(self, share: float) -> None:
        """Let the data set have paid this `share` of the cost of all steps."""
        with self.account.transaction():
            self._charge(self["weight"] ** 2 * max(0.0, share - self["paid"]) * self["step_cost"])
            self.store(paid=max(share, self["paid"]))

    def answer(self, step: int) -> bytes | None:
        """Return the stored answer of a step; None if it is still to be computed."""
        digests = self._digests(step)
        with disk_errors(self.folder):
            if not all(self._file(each).exists() for each in digests):
                raise _lost(f"some of the answers in {self.folder} are gone, so this site answers its run no more")
            content = self._file(step).read_bytes() if self._file(step).exists() else None
        if content is not None:
            self._enter(step, content)  # a kill may have come between the file and its entry
        return content

    def keep_answer(self, step: int, content: bytes) -> None:
        """Store the answer of a step, which may leave only after this."""
        write_durably(self._file(step), content, mode=0o600)
        self._enter(step, content)

    def _check_only_member(self) -> None:
        query = (
            "SELECT 1 FROM site_runs JOIN data_sets b ON data_set = b.name JOIN data_sets a USING (budget) WHERE "
            "a.name = ?1 AND terms = ?2 AND run != ?3 AND substr(run, 1, 8) = substr(?3, 1, 8) AND mask_secret NOT NULL"
        )
        if self.account.rows(query, self["data_set"], self["terms"], self["run"]):
            detail = (
                f"another member of this run has the same data as {self['data_set']}, and one noise would cover "
                "both; put their records into one site, and begin a new run without the other"
            )
            raise Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.OWN_DATA_UNUSABLE)

    def _enter(self, step: int, content: bytes) -> None:
        """Make `content` the only answer that the step can ever have, even if a copy of this site runs elsewhere."""
        digest = blake3.blake3(content).hexdigest()
        with self.account.transaction() as db:
            if self._digests(step).get(step, digest) != digest:
                raise _lost(f"{self._file(step)} is not the answer that was sent, so this site cannot repeat it")
            db.execute("INSERT OR IGNORE INTO steps VALUES (?, ?, ?)", (self["run"], step, digest))

    def _digests(self, step: int) -> dict[int, str]:
        """Return those of all answers. The proof for tied noise lets a host skip steps, but not choose their order."""
        digests = dict(self.account.rows("SELECT step, digest FROM steps WHERE run = ?", self["run"]))
        if step not in digests and step < max(digests, default=0):
            detail = f"the host asks for step {step}, after a later one"
            raise Refused(Reason.WRONG_ASSIGNMENT, detail, public=PublicDetail.STEP_PASSED)
        return digests

    def _file(self, step: int) -> Path:
        return self.folder / f"step-{step}"

    def _spent(self) -> float:
        return spent_by(self.account, self["data_set"])

    def _affordable(self, cost: float, whole: float) -> float:
        """Return the weight, 0 to 1, of all units: if their contributions are multiplied by w, they spend w² `cost`."""
        left = min(self.limit - self._spent(), whole - self["taken"])
        return min(1.0, math.sqrt(max(0.0, left) / cost))

    def _charge(self, cost: float) -> None:
        if self["schedule"] and self._spent() + cost > self.limit * (1 + _ROUNDING):
            rest = self["weight"] ** 2 * (1 - self["paid"]) * self["step_cost"]
            needed = f"--privacy.epsilon {math.ceil(round(10 * epsilon_of(self._spent() + rest), 3)) / 10:g}"
            detail = f"{self['data_set']} has too little budget left for this run; start again with {needed}"
            raise Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.OWN_DATA_UNUSABLE)
        with self.account.transaction() as db:
            self.store(taken=self["taken"] + cost)
            payment = "UPDATE data_sets SET cost = cost + ? WHERE name = ? AND unit = ?"
            if not db.execute(payment, (cost, self["data_set"], self["unit"])).rowcount:
                raise _lost(f"another command has given {self['data_set']} another unit; start this one again")


def _other_terms() -> Refused:
    detail = "the host has changed the terms of a run that has begun; a protected run is fixed"
    return Refused(Reason.WRONG_MANIFEST, detail, public=PublicDetail.OTHER_TERMS)


def _lost(detail: str) -> Refused:
    return Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.RECORD_LOST)
