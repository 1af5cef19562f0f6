"""The losses that the host of a protected run has measured on its own held-out rows. Blocking.

They have no noise, so they stay out of the ledger, in a file that only the host's own page reads.
"""

from contextlib import suppress
from pathlib import Path

import msgspec

from fedgpt2.errors import RunDirectoryError
from fedgpt2.system.storage.files import disk_errors, write_durably

OWN_LOSSES_FILE = "own_losses.json"


class OwnLosses(msgspec.Struct, frozen=True):
    """Losses in nats per token."""

    by_epochs: dict[int, float] = {}  # after so many epochs; 0: before training
    last: float | None = None  # at the end of the run


def read_own_losses(run_dir: Path) -> OwnLosses:
    """Return the losses that are stored in a run's directory, if any. Raises RunDirectoryError."""
    file = run_dir / OWN_LOSSES_FILE
    try:
        with disk_errors(file), suppress(FileNotFoundError):
            return msgspec.json.decode(file.read_bytes(), type=OwnLosses)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged ({error}); delete it, since only the page reads it") from error
    return OwnLosses()


def store_own_loss(run_dir: Path, epochs: int | None, loss: float) -> None:
    """Store the loss after so many `epochs`; None: at the end. Raises DiskFullError or RunDirectoryError."""
    known = read_own_losses(run_dir)
    now = OwnLosses(known.by_epochs, loss) if epochs is None else OwnLosses(known.by_epochs | {epochs: loss})
    write_durably(run_dir / OWN_LOSSES_FILE, msgspec.json.encode(now), mode=0o600)
