"""Why a run has ended, as its ledger keeps it beside the records. Blocking.

An end names its round, and holds until another round is committed. So a start that trains nothing leaves it as it is.
"""

from contextlib import suppress
from enum import Enum
from pathlib import Path, PurePath
from typing import TypeVar

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.run_info import RunInfo, read_info
from fedgpt2.types import Hotkey

T = TypeVar("T")

_KEY = "end"
_OUTCOME = "outcome"


class EndCause(Enum):
    """Why a validator stops training. `validator.ending` has the duties of each cause."""

    LENGTH = "length"  # `--rounds`, `--tokens` or `--epochs` is reached
    EARLY_STOP = "early_stop"  # the validation loss has stopped falling
    TIME = "time"  # the demo's time is up
    SIGNAL = "signal"  # Ctrl-C, SIGTERM, SIGHUP or SIGUSR1
    OUTAGE = "outage"  # miners or data were missing for too long
    TAKEOVER = "takeover"  # another validator leads
    ERROR = "error"  # the program has ended with one; miners may get the ledger, so it does not say which
    CUT_OFF = "cut_off"  # never stored: the run has no end and no process, as after a kill or in a backup

    @property
    def finishes(self) -> bool:
        """Whether the same command trains no further after an end with this cause."""
        return self in (EndCause.LENGTH, EndCause.EARLY_STOP, EndCause.TIME)


class RunEnd(msgspec.Struct, frozen=True, kw_only=True):
    """Data of a run, known at its end."""

    run_dir: str = ""
    rounds: int = 0
    peak_mb: float | None = None
    verified_tokens: dict[Hotkey, int] = {}  # of each miner in the whole run, most first; empty if none were counted
    cause: EndCause = EndCause.LENGTH
    kept_round: int | None = None  # after which the run had the weights that it exports; None if not known
    kept_loss: float | None = None  # their validation loss; None if that is the latest one
    model: str = ""  # the folder of the export; empty if the program writes none
    saved_round: int | None = None  # of the newest checkpoint, or 0 without any; None if it is that of the last round

    @property
    def is_finished(self) -> bool:
        """Whether the same command trains no further."""
        return self.cause.finishes


class StoredEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The last end of a run."""

    cause: EndCause
    round: int  # the last committed one; a closing round may follow until the end `is_complete`
    patience: int  # `--run.patience` at that time
    is_complete: bool = False  # whether the last round is played, evaluated and exported


def read_end(ledger: Ledger) -> StoredEnd | None:
    """Return the run's last end; None if it has none, or has gone on or back since. Raises RunDirectoryError."""
    end = _read(ledger, _KEY, StoredEnd)
    if end is None:
        return None
    latest = end.round if end.is_complete else end.round + 1
    return end if end.round <= ledger.last_round() <= latest else None


def record_end(ledger: Ledger, cause: EndCause, patience: int) -> StoredEnd:
    """Store that the run begins to end after its last round, and return that end.

    A finished run that has not trained since keeps its entry, so that neither its repeat nor a signal reopens it.
    """
    end = StoredEnd(cause=cause, round=ledger.last_round(), patience=patience)
    earlier = read_end(ledger)
    if earlier and earlier.cause.finishes and earlier.cause is cause:
        return earlier
    if cause.finishes or not (earlier and earlier.cause.finishes):
        _store(ledger, end)
    return end


def complete_end(ledger: Ledger, end: StoredEnd) -> None:
    """Store that `end` has finished the run."""
    _store(ledger, msgspec.structs.replace(end, round=ledger.last_round(), is_complete=True))


def store_outcome(ledger: Ledger, outcome: RunEnd) -> RunEnd:
    """Store what screens show of the run's end, and return that. Miners may get the ledger, so it has no path.

    A run that has not trained since its last end keeps its export. If it was finished, it stays so.
    """
    end = read_end(ledger)
    if end and end.is_complete and not outcome.is_finished:
        outcome = msgspec.structs.replace(outcome, cause=end.cause)
    if not outcome.model and (earlier := read_outcome(ledger, outcome.run_dir)):
        outcome = msgspec.structs.replace(outcome, model=earlier.model)
    stored = msgspec.structs.replace(outcome, run_dir="", model=PurePath(outcome.model).name)
    ledger.set_meta({_OUTCOME: msgspec.json.encode(stored).decode()})
    return outcome


def store_interruption(ledger: Ledger, cause: EndCause) -> None:
    """Store the `cause` of an end that can do none of its duties, unless the last round has an end already."""
    if read_outcome(ledger) is None:
        store_outcome(ledger, RunEnd(rounds=ledger.last_round(), cause=cause))


def forget_discarded_end(ledger: Ledger) -> None:
    """Delete an end whose round was discarded. It would otherwise hold again when the run has repeated that round."""
    last = ledger.last_round()
    if (end := _read(ledger, _KEY, StoredEnd)) and end.round > last:
        ledger.set_meta({_KEY: "null"})
    if (outcome := _read(ledger, _OUTCOME, RunEnd)) and outcome.rounds > last:
        ledger.set_meta({_OUTCOME: "null"})


def read_outcome(ledger: Ledger, run_dir: str = "") -> RunEnd | None:
    """Return the stored end of the run in `run_dir`; None if its last round has none. Raises RunDirectoryError."""
    last = ledger.last_round()
    outcome = _read(ledger, _OUTCOME, RunEnd)
    if outcome and outcome.rounds == last:
        model = outcome.model and str(PurePath(run_dir, outcome.model))
        return msgspec.structs.replace(outcome, run_dir=run_dir, model=model)
    end = read_end(ledger)  # the outcome is stored last, so it may be missing
    if end and (end.round == last or end.cause.finishes):
        return RunEnd(run_dir=run_dir, rounds=last, cause=end.cause)
    return None


def end_at_rest(ledger: Ledger, run_dir: str, folder: Path | None = None) -> RunEnd:
    """Return the end of a run that no process trains, with the checkpoints and the export that are really there.

    `folder`: where the run's files are read, if not in `run_dir`. Raises RunDirectoryError.
    """
    folder = folder or Path(run_dir)
    last = ledger.last_round()
    end = read_outcome(ledger, run_dir)
    if end is None:
        cause = _finishing_cause(ledger, read_info(folder)) or EndCause.CUT_OFF
        end = RunEnd(run_dir=run_dir, rounds=last, cause=cause)

    there = {path.name for path in folder.glob("checkpoints/round-*")}
    saved = max((number for number, _ in ledger.checkpoints(1, there)), default=0)
    if end.is_finished and 0 < saved < last:  # a backup that has gone back to an earlier round
        end = RunEnd(run_dir=run_dir, rounds=last, cause=EndCause.CUT_OFF)
    model = _model_folder(ledger, end)
    return msgspec.structs.replace(end, model=model, saved_round=None if saved == last else saved)


class _Export(msgspec.Struct, frozen=True):
    ledger_head: str = ""


def _model_folder(ledger: Ledger, end: RunEnd) -> str:
    """Return the folder with the export of this `end`; empty if there is none, as in a backup."""
    if end.model:
        return end.model if Path(end.model).is_dir() else ""
    export = Path(end.run_dir, "export")
    with suppress(OSError, msgspec.DecodeError):  # the run then has no export that could be named
        if msgspec.json.decode((export / "run.json").read_bytes(), type=_Export).ledger_head == ledger.history_head:
            return str(export)
    return ""


def infer_end(ledger: Ledger, info: RunInfo | None) -> None:
    """Store the end of a run that only its config.json, `info`, calls finished, as a follower's does."""
    if info and not read_end(ledger) and (cause := _finishing_cause(ledger, info)):
        complete_end(ledger, StoredEnd(cause=cause, round=0, patience=_limits(info).run.patience))


def _finishing_cause(ledger: Ledger, info: RunInfo | None) -> EndCause | None:
    """Return why a run is finished if its config.json, `info`, says that it is."""
    if info is None or not info.finished:
        return None
    limits = _limits(info)
    has_all_rounds = 0 < limits.rounds <= ledger.last_round()
    has_all_tokens = limits.tokens > 0 and limits.tokens <= sum(record.progress for record in ledger.records())
    return EndCause.LENGTH if has_all_rounds or has_all_tokens else EndCause.EARLY_STOP


class _Patience(msgspec.Struct, frozen=True):
    patience: int = 0


class _Limits(msgspec.Struct, frozen=True):
    """The settings in config.json that can finish a run."""

    rounds: int = 0
    tokens: int = 0
    run: _Patience = _Patience()


def _limits(info: RunInfo) -> _Limits:
    try:
        return msgspec.convert(info.settings, _Limits)
    except msgspec.ValidationError as error:
        raise RunDirectoryError(f"the run's config.json is damaged: {error}") from error


def _read(ledger: Ledger, key: str, kind: type[T]) -> T | None:
    stored = ledger.meta(key)
    try:
        return None if stored is None or stored == "null" else msgspec.json.decode(stored, type=kind)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's entry on the end of the run is damaged: {error}") from error


def _store(ledger: Ledger, end: StoredEnd) -> None:
    ledger.set_meta({_KEY: msgspec.json.encode(end).decode()})
