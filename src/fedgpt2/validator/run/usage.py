"""What a run keeps of its initial model for its exports, since that model's folder may be gone by then."""

from pathlib import Path

import msgspec

from fedgpt2.config import Model
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.reading import Reading
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.pretrained.extras import Extras, Usage
from fedgpt2.model.pretrained.folder import initial_extras
from fedgpt2.model.pretrained.original import untrained_digest
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.validator.run.chat_template import stored_template

__all__ = [
    "EXTRAS_FILE",
    "OWN_READING_FILE",
    "note_untrained",
    "store_extras",
    "store_own_reading",
    "stored_usage",
    "with_own_reading",
]

EXTRAS_FILE = "model_extras.json"
OWN_READING_FILE = "own_reading.json"  # in a run with sites, what no export and no other site gets


def store_extras(path: Path, model: Model, reading: Reading | None = None) -> None:
    """Copy the extras of `model.origin` into the directory of a new run.

    If the `reading` of its data has rendered conversations, their variables and system message replace the model's.
    Blocking. Raises UsageError for that model's files, DiskFullError or RunDirectoryError.
    """
    extras = initial_extras(model) if model.origin else Extras()
    if reading and reading.template:
        extras = msgspec.structs.replace(extras, variables=reading.variables, system=reading.system)
    if model.origin or extras.system:
        write_durably(path / EXTRAS_FILE, msgspec.json.encode(extras))
    else:
        with disk_errors(path):
            (path / EXTRAS_FILE).unlink(missing_ok=True)  # of an earlier start that reached no checkpoint


def note_untrained(path: Path, model: Model) -> None:
    """Note in a new run's directory by what its exports recognise the untrained parts of `model.init`.

    Call it once that model's weights are on this machine. Blocking. Raises DiskFullError or RunDirectoryError.
    """
    if (path / EXTRAS_FILE).exists() and (digest := untrained_digest(model)):
        extras = msgspec.structs.replace(stored_usage(path).extras, untrained=digest)
        write_durably(path / EXTRAS_FILE, msgspec.json.encode(extras))


def stored_usage(path: Path) -> Usage:
    """Return how the model of the run in `path` is to be used. Raises RunDirectoryError."""
    extras = _read_extras(path / EXTRAS_FILE)
    manifest = read_manifest(path)
    return Usage(
        extras,
        stored_template(path),
        learnt_template=bool(manifest and manifest.template),
        sites_manifest=manifest.to_bytes().decode() if manifest and manifest.has_sites else "",
    )


def store_own_reading(path: Path, reading: Reading) -> None:
    """Keep the system message and variables of a host's files at home. Raises DiskFullError or RunDirectoryError."""
    extras = Extras(variables=reading.variables, system=reading.system)
    write_durably(path / OWN_READING_FILE, msgspec.json.encode(extras), mode=0o600)


def with_own_reading(usage: Usage, path: Path) -> Usage:
    """Return `usage` with what `store_own_reading` may have kept in `path`. Raises RunDirectoryError."""
    if not (path / OWN_READING_FILE).exists():
        return usage
    own = _read_extras(path / OWN_READING_FILE)
    extras = msgspec.structs.replace(usage.extras, variables=own.variables, system=usage.extras.system or own.system)
    return msgspec.structs.replace(usage, extras=extras)


def _read_extras(file: Path) -> Extras:
    try:
        with disk_errors(file):
            return msgspec.json.decode(file.read_bytes(), type=Extras) if file.exists() else Extras()
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}; restore it from a backup, or delete it") from error
