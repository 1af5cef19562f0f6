"""Seal a protected site's data before it connects, and keep that copy for its run. Blocking.

From its first step on, a run reads only the sealed set beside its answers, so the files may change or go. Until then,
each start seals them anew. All here raises DiskFullError or RunDirectoryError.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from pathlib import Path

import blake3
import msgspec

from fedgpt2.config import DataSource, Privacy
from fedgpt2.data.reading_report import Account
from fedgpt2.data.sites.own_records import UnitNotNamedError, read_records
from fedgpt2.data.sites.sealed_file import read_sealed, write_sealed
from fedgpt2.data.sites.sealed_set import SealedSet
from fedgpt2.errors import CorpusError, Reason, Refused, SetupError, UsageError
from fedgpt2.miner.site import earlier_accounts
from fedgpt2.miner.site.data_sets import BY, inherit, known_person, open_account, settle, statement
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.protocol.sites import Schedule
from fedgpt2.system.storage.database import Database
from fedgpt2.system.storage.files import disk_errors, fsync_folder
from fedgpt2.terminal import shell_flags
from fedgpt2.training.privacy.account import RunRecord
from fedgpt2.training.privacy.accounting import cost_of

_ANSWERS = "answers"  # in a miner's folder; it has a folder for each protected run
_SEALED = "sealed"  # in that folder; and in the miner's, until a run has taken it


class UnitAsBeforeError(UsageError):
    """The owner has not named the unit of files that have had one in earlier runs."""

    def __init__(self, source: str, person: str) -> None:
        self.person = person
        self.finding = f"{source} keeps the unit of its earlier runs"
        super().__init__(f"{self.finding}; add {shell_flags({'--data.person': person})}")


@dataclass(frozen=True)
class OwnSet:
    """A sealed set, with the name under which the account has it."""

    name: str
    unit: str  # as the account has it
    sealed: SealedSet
    report: Account = field(default_factory=Account)  # on the files, if they have just been read

    @property
    def entry(self) -> tuple[str, str, str]:
        """What the record of a run has of it."""
        return self.name, self.unit, self.sealed.digest


def discard_answers(miner_folder: Path, run_id: str) -> None:
    """Delete the stored answers and the sealed set of a run that has ended. The site then answers that run no more."""
    with disk_errors(miner_folder):
        for file in miner_folder.glob(f"{_ANSWERS}/{run_id[:8]}-*/*"):
            file.unlink()


def sealed_for(miner_folder: Path, run_id: str) -> SealedSet | None:
    """Return the set that a site keeps for a run; None before its first order, and after its end."""
    return next(map(read_sealed, miner_folder.glob(f"{_ANSWERS}/{run_id[:8]}-*/{_SEALED}")), None)


@contextmanager
def trial_sealing(
    own: DataSource, privacy: Privacy, folder: Path | None = None, run_id: str = ""
) -> Iterator["Sealing"]:
    """Yield the data with which a site would start, and write nothing. Raises as `Sealing` does."""
    with open_account(is_trial=True) as account:
        yield Sealing(account, own, privacy, folder, run_id, is_trial=True)


class Sealing:
    """The data with which a site starts."""

    def __init__(
        self, account: Database, own: DataSource, privacy: Privacy, folder: Path | None, run_id: str, *, is_trial: bool
    ) -> None:
        """Open the sets of the runs that have begun in a miner's `folder`, and seal the files `own` for a new one.

        `run_id`: the run to which the site has agreed, if any. If that has begun, the files are not read.
        `is_trial`: whether nothing is written to the folder.
        Also raises what `read_records` and `settle` do, and UsageError for a run that cannot go on.
        """
        self._account = account
        self._own = own
        self._privacy = privacy
        self._folder = folder
        self._is_trial = is_trial
        self._begun: dict[str, OwnSet] = {}
        self._new: OwnSet | None = None
        self._fault: SetupError | None = None
        with disk_errors(folder or Path()):
            places = sorted(folder.glob(f"{_ANSWERS}/*-*")) if folder else []
        begun = [place for place in places if self._steps_left(place.name) >= 0]
        self._run = next((place.name for place in begun if place.name.startswith(f"{run_id[:8]}-")), "")
        for place in begun:
            if self._run in ("", place.name):  # a new link may lead to any of them
                self._open(place)
        try:
            self._new = None if self._run else self._seal()
        except CorpusError as error:  # which matters only if a new link leads to a new run
            self._fault = SetupError(str(error))  # which ends the site, and is no refusal that it sends
            self._run = next((run for run in self._begun if self._steps_left(run)), "")
            if not self._run:
                raise
        if self._run in self._begun:
            self._check_flags(self._begun[self._run])
        if self._new and folder and not is_trial:
            write_sealed(folder / _SEALED, self._new.sealed)
        _ = [each.sealed.digest for each in (self._new, *self._begun.values()) if each]  # now, since that takes time

    @property
    def present(self) -> OwnSet | None:
        """The set that the site will use; None if its run has ended."""
        return self._begun.get(self._run, self._new)

    def record(self, run: str, terms: str, epsilon: float) -> tuple[RunRecord, OwnSet]:
        """Return the site's record of a run, and its set. It takes no time that depends on a unit.

        Also raises Refused, and SetupError for a new run if the files could not be read.
        `run`: the run's id, followed by whatever else tells this site's part in it from all others.
        `terms`: a digest of all that must not change once a step has been answered. `epsilon`: that of the terms.
        """
        name = f"{run[:8]}-{blake3.blake3(run.encode()).hexdigest(16)}"
        # A run that has begun never meets the present files, or its refusal would show whether they have changed.
        has_begun = self._steps_left(name) >= 0
        if name in self._begun and name != self._run:
            self._check_flags(self._begun[name])
        found = self._begun.get(name) or (None if has_begun else self._new)
        if found is None or self._folder is None:
            detail = "this site's run has ended, or its sealed set is gone, so it answers that run no more"
            lost = Refused(Reason.DATA_UNAVAILABLE, detail, public=PublicDetail.RECORD_LOST)
            raise lost if has_begun else self._fault or lost
        place = self._folder / _ANSWERS / name
        record = RunRecord.open(self._account, cost_of(self._privacy.limit), place, terms, found.entry)
        if record["schedule"] and record["step_cost"] is None:  # earlier releases did not store it
            record.store(step_cost=earlier_accounts.STEP_SHARE * cost_of(epsilon))
        if name not in self._begun:
            with disk_errors(place):
                (self._folder / _SEALED).replace(place / _SEALED)
                fsync_folder(place)
        self._begun[name] = found
        self._run = name
        return record, found

    def statement(self) -> str:
        """Say what the `present` set has spent; empty if there is none."""
        if self.present is None:
            return ""
        return statement(self._account, self.present.name, self._privacy, in_run=self._steps_left(self._run) > 0)

    def is_complete(self) -> bool:
        """Whether the last step of the site's run has been answered."""
        return self._steps_left(self._run) == 0

    def close(self) -> None:
        """Delete the sealed set if no run has begun with it."""
        if self._folder and not self._is_trial:
            with disk_errors(self._folder):
                (self._folder / _SEALED).unlink(missing_ok=True)
                if self._steps_left(self._run) < 0:
                    (self._folder / _ANSWERS / self._run / _SEALED).unlink(missing_ok=True)

    def _steps_left(self, run: str) -> int:
        """Return -1 for a run that has not begun."""
        found = self._account.rows(
            "SELECT schedule, (SELECT coalesce(max(step), 0) FROM steps WHERE run = ?1) FROM site_runs "
            "WHERE run = ?1 AND schedule IS NOT NULL",
            run,
        )
        return next((msgspec.json.decode(schedule, type=Schedule).steps - done for schedule, done in found), -1)

    def _check_flags(self, own: OwnSet) -> None:
        """Raise UsageError unless the flags hold for a run that has begun with this set, and apply `same_as`."""
        files = self._own
        noun, _, column = own.unit.partition(BY)
        if column and not files.person:
            raise UnitAsBeforeError(files.source, column)
        begun = {"--data.person": column, "--data.record": noun * (noun in ("line", "paragraph"))}
        typed = {"--data.person": files.person_column.strip().casefold(), "--data.record": files.record}
        if typed != begun or self._privacy.name not in ("", own.name):
            flags = shell_flags({flag: value or None for flag, value in (begun | {"--privacy.name": own.name}).items()})
            raise UsageError(
                f"this run has begun with the data set {own.name}, and protects each {own.unit}, which cannot change; "
                f"go on with only {flags}, or leave the run"
            )
        inherit(self._account, files, own.name, own.unit, self._privacy.same_as)

    def _open(self, place: Path) -> None:
        query = "SELECT data_set, unit, sealed FROM site_runs WHERE run = ?"
        ((name, unit, digest),) = self._account.rows(query, place.name)
        if digest and (place / _SEALED).exists():
            self._begun[place.name] = OwnSet(name, unit, read_sealed(place / _SEALED))
        elif not digest and (self._steps_left(place.name) or any(place.iterdir())):
            self._go_on(place)

    def _go_on(self, place: Path) -> None:
        """Seal the units of a run that an earlier release has begun."""
        account = self._account
        name = earlier_accounts.set_of(account, place.name)
        records = read_records(self._own)
        if sealed := earlier_accounts.units_of(account, place.name, records.sealed()):
            privacy = replace(self._privacy, same_as=(*self._privacy.same_as, name))
            with account.transaction():
                own = OwnSet(*settle(account, self._own, privacy, records, place.name), sealed, records.account)
                earlier_accounts.go_on(account, place.name, own.entry)
                if not self._is_trial:
                    write_sealed(place / _SEALED, sealed)
            self._begun[place.name] = own
        elif place.name == self._run and not self.is_complete():
            raise UsageError(
                f"an earlier release began this run with other units than the {records.noun}s that {self._own.source} "
                "has now, so it cannot go on; to go on from its weights, the host writes them with `fedgpt2 export`, "
                "and repeats its command with that folder as --model.init, and with another --run.dir; "
                + statement(account, name, self._privacy)
            )

    def _seal(self) -> OwnSet:
        try:
            records = read_records(self._own)
        except UnitNotNamedError as error:
            if known := known_person(self._account, self._own, self._privacy):
                raise UnitAsBeforeError(self._own.source, known) from error
            raise
        if not records.entries:
            raise CorpusError(f"{self._own.source} has no record with any text; name the right file, or --data.column")
        return OwnSet(*settle(self._account, self._own, self._privacy, records), records.sealed(), records.account)
