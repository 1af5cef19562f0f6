"""Why a run has ended, as its ledger keeps it beside the records. Blocking."""

from collections.abc import Iterator
from enum import Enum
from pathlib import PurePath

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.reporting.ledger.ledger import Ledger
from fedgpt2.reporting.ledger.run_info import RunInfo
from fedgpt2.types import Hotkey

_KEY = "end"
_OUTCOME = "outcome"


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


def store_outcome(ledger: Ledger, outcome: RunEnd | None) -> None:
    """Store what screens show of the run's end; None while it goes on. Miners may get the ledger, so it has no path."""
    if outcome:
        outcome = msgspec.structs.replace(outcome, run_dir="", model=PurePath(outcome.model).name)
    ledger.set_meta({_OUTCOME: msgspec.json.encode(outcome).decode()})


def read_outcome(ledger: Ledger, run_dir: str = "") -> RunEnd | None:
    """Return how the run in `run_dir` has ended; None if it goes on, or was killed. Raises RunDirectoryError."""
    if (stored := ledger.meta(_OUTCOME)) is None:
        end = read_end(ledger)
        return RunEnd(run_dir=run_dir, rounds=ledger.last_round(), cause=end.cause) if end else None
    try:
        outcome: RunEnd | None = msgspec.json.decode(stored, type=RunEnd | None)
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's entry on the end of the run is damaged: {error}") from error
    if outcome is None or outcome.rounds != ledger.last_round():  # as in a backup of an earlier round
        return None
    return msgspec.structs.replace(
        outcome, run_dir=run_dir, model=outcome.model and str(PurePath(run_dir, outcome.model))
    )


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


# --- The validation losses that were measured when a run was stopped. Blocking.
# The record of the last round is already committed by then, so the ledger keeps these losses beside the records. Such a
# loss is that of the averaged weights if the run had come to prefer them.

_STOP_LOSSES = "stop_losses"  # JSON: round -> the digest of its weights, and their loss


def read_stop_losses(ledger: Ledger) -> dict[int, float]:
    """Return the losses by round, without those of rounds that were discarded since. Raises RunDirectoryError."""
    try:
        stored = msgspec.json.decode(ledger.meta(_STOP_LOSSES) or "{}", type=dict[int, tuple[str, float]])
    except msgspec.DecodeError as error:
        raise RunDirectoryError(f"the ledger's {_STOP_LOSSES} are damaged: {error}") from error
    last = ledger.last_round()
    return {at: loss for at, (model, loss) in stored.items() if at <= last and model == ledger.model_after(at)}


def store_stop_loss(ledger: Ledger, number: int, loss: float) -> None:
    """Store the validation loss of the weights after round `number`."""
    losses = read_stop_losses(ledger) | {number: loss}
    stored = {at: (ledger.model_after(at), value) for at, value in losses.items()}
    ledger.set_meta({_STOP_LOSSES: msgspec.json.encode(stored).decode()})


def records_with_stop_losses(ledger: Ledger) -> Iterator[RoundRecord]:
    """Yield the records of all rounds for a chart: a loss that was measured at a stop is its round's `val_loss`."""
    losses = read_stop_losses(ledger)
    for record in ledger.records():
        yield msgspec.structs.replace(record, val_loss=losses[record.round]) if record.round in losses else record
