"""Check early that the final model can be kept, so that nobody learns of a full disk after days of work. Blocking."""

import shutil
import tempfile
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.system.storage.files import existing
from fedgpt2.units import volume

__all__ = ["check_kept", "lack_of_space"]

_VALUE_BYTES = 4


def check_kept(keep: str) -> None:
    """Raise UsageError unless the folder `--keep` can be written, or is not wanted. Nothing is left behind."""
    if not keep:
        return
    folder = path_of("--keep", keep)
    try:
        with tempfile.TemporaryFile(dir=existing(folder)):
            return
    except OSError as error:
        raise UsageError(
            f"the final model cannot be kept in {folder} ({error.strerror}); name another folder with --keep"
        ) from error


def lack_of_space(folder: Path, parameters: int) -> str | None:
    """Return a warning if `folder` has no room for a model of so many `parameters`."""
    needed = _VALUE_BYTES * parameters
    free = shutil.disk_usage(existing(folder)).free
    if free >= needed:
        return None
    return (
        f"the final model needs up to {volume(needed)}, and {folder} has {volume(free)} free; "
        "make room before the run ends, or start again with another --keep"
    )
