"""Keep the final model: check early that there is room, and lose no earlier model to it. Blocking."""

import hashlib
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path

from fedgpt2.config import path_of
from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained.bases.keeping import copy_model
from fedgpt2.system.storage.files import disk_errors, existing
from fedgpt2.units import volume

__all__ = ["check_kept", "keeping_earlier_model", "lack_of_space"]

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


@contextmanager
def keeping_earlier_model(folder: Path) -> Iterator[list[str]]:
    """Keep the model in `folder` in the folder `earlier` beside it, if the `with` block gives it other weights.

    It yields a list, which after the block has a line that says so. Raises SetupError.
    """
    lines: list[str] = []
    weights = [file.name for file in folder.glob("*.safetensors")]
    if not weights:
        yield lines
        return
    places = (folder.parent / "earlier" / f"{folder.name}-{number}" for number in count(1))
    kept = next(place for place in places if not place.exists())
    copy_model(folder, kept)
    try:
        yield lines
    finally:
        with disk_errors(kept):
            if all(_values_digest(folder / name) == _values_digest(kept / name) for name in weights):
                shutil.rmtree(kept)
                if not any(kept.parent.iterdir()):
                    kept.parent.rmdir()
            else:
                lines.append(f"these weights replace those that were in {folder}, which are now in {kept}")


def _values_digest(file: Path) -> bytes | None:
    """Hash a safetensors file, if it exists, without its header, whose notes stand in a random order."""
    if not file.exists():
        return None
    with file.open("rb") as opened:
        header = int.from_bytes(opened.read(8), "little")
        opened.seek(8 + header if header < file.stat().st_size else 0)  # a damaged file counts whole
        return hashlib.file_digest(opened, "sha256").digest()
