"""Why a run has ended, as its ledger keeps it beside the records. Blocking."""

from enum import Enum

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.run_info import RunInfo

__all__ = ["EndCause", "StoredEnd", "complete_end", "infer_end", "read_end", "record_end"]

_KEY = "end"


class EndCause(Enum):
    """Why a validator stops training. `validator.ending` has the duties of each cause."""

    LENGTH = "length"  # `--rounds`, `--tokens` or `--epochs` is reached
    EARLY_STOP = "early_stop"  # the validation loss has stopped falling
    SIGNAL = "signal"  # Ctrl-C, SIGTERM, SIGHUP or SIGUSR1
    OUTAGE = "outage"  # miners or data were missing for too long
    TAKEOVER = "takeover"  # another validator leads

    @property
    def finishes(self) -> bool:
        """Whether the same command trains no further after an end with this cause."""
        return self in (EndCause.LENGTH, EndCause.EARLY_STOP)


class StoredEnd(msgspec.Struct, frozen=True, kw_only=True):
    """The last end of a run."""

    cause: EndCause
    round: int  # the last committed one; a closing round may follow until the end `is_complete`
    patience: int  # `--run.patience` at that time
    is_complete: bool = False  # whether the last round is played, evaluated and exported


def read_end(ledger: Ledger) -> StoredEnd | None:
    """Return the run's last end; None if it has none, or has gone on or back since. Raises RunDirectoryError."""
    try:
        end = msgspec.json.decode(ledger.meta(_KEY) or "null", type=StoredEnd | None)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's entry on the end of the run is damaged: {error}") from error
    if not isinstance(end, StoredEnd):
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


def infer_end(ledger: Ledger, info: RunInfo | None) -> None:
    """Store the end of a run that only its config.json, `info`, calls finished, as a follower's does."""
    if info is None or not info.finished or read_end(ledger):
        return
    try:
        limits = msgspec.convert(info.settings, _Limits)
    except msgspec.ValidationError as error:
        raise RunDirectoryError(f"the run's config.json is damaged: {error}") from error
    has_all_rounds = 0 < limits.rounds <= ledger.last_round()
    has_all_tokens = limits.tokens > 0 and limits.tokens <= sum(record.progress for record in ledger.records())
    cause = EndCause.LENGTH if has_all_rounds or has_all_tokens else EndCause.EARLY_STOP
    complete_end(ledger, StoredEnd(cause=cause, round=0, patience=limits.run.patience))


class _Patience(msgspec.Struct, frozen=True):
    patience: int = 0


class _Limits(msgspec.Struct, frozen=True):
    """The settings in config.json that can finish a run."""

    rounds: int = 0
    tokens: int = 0
    run: _Patience = _Patience()


def _store(ledger: Ledger, end: StoredEnd) -> None:
    ledger.set_meta({_KEY: msgspec.json.encode(end).decode()})
