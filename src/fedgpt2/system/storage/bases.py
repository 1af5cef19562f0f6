"""Find the frozen base model of a LoRA run on this machine by its digest.

A base stays where it is: in the hub's cache, or in a folder of the user. This index only remembers where, so that every
process finds it by the digest in a model's shape. It lies in the hub's cache for libraries, which `HF_HOME` moves:

    ~/.cache/huggingface/assets/fedgpt2/DIGEST/copy-*.json      paths, digests and modification times of one copy

If that cache is read-only, as on many clusters, ~/.fedgpt2/bases takes its place.

Finding a base is no permission to compute on it for another machine; `pretrained.bases.fetching` decides that.
"""

import os
import secrets
from collections.abc import Iterator, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
from blake3 import blake3

from fedgpt2.errors import RunDirectoryError, SetupError
from fedgpt2.protocol.base_model import base_digest
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.types import Digest

_READ_BYTES = 1 << 22
_OWN_CACHE = "~/.fedgpt2/bases"  # not in the cache of data sets, which deletes the files that were used least recently


class StoredFile(msgspec.Struct, frozen=True):
    """A safetensors file as it was when it was hashed."""

    path: str
    length: int
    modified: int  # in nanoseconds since the epoch
    digest: str


def base_folder(digest: str) -> Path:
    """Return the folder for all that this user keeps about a base; it need not exist."""
    usual, own = _folders(digest)
    return usual if _is_writable(usual) else own


def _folders(digest: str) -> tuple[Path, Path]:
    from huggingface_hub import constants

    return Path(constants.HF_ASSETS_CACHE, "fedgpt2", digest), Path(os.path.expanduser(_OWN_CACHE), digest)


def _is_writable(folder: Path) -> bool:
    """Whether files can be written to `folder`, once it has been made."""
    nearest = next(each for each in (folder, *folder.absolute().parents) if os.path.lexists(each))
    return os.path.isdir(nearest) and os.access(nearest, os.W_OK | os.X_OK)


def hashed(file: Path) -> StoredFile:
    """Read a whole file. Blocking. Raises RunDirectoryError."""
    digest = blake3()
    with disk_errors(file), file.open("rb") as opened:
        status = os.fstat(opened.fileno())
        for part in iter(partial(opened.read, _READ_BYTES), b""):
            digest.update(part)
    return StoredFile(str(file.absolute()), status.st_size, status.st_mtime_ns, digest.hexdigest())


def folder_digest(folder: Path) -> str:
    """Return the digest of all safetensors files in a folder; "" if it has none. Blocking. Raises RunDirectoryError."""
    files = sorted(folder.glob("*.safetensors"))
    return base_digest(hashed(file).digest for file in files) if files else ""


def remember(files: Sequence[StoredFile]) -> Digest:
    """Add a copy of a base to the index, and return its digest. Raises DiskFullError or RunDirectoryError."""
    digest = base_digest(file.digest for file in files)
    folder = base_folder(digest)
    if not _is_writable(folder):
        raise RunDirectoryError(f"cannot write to {folder}; set HF_ASSETS_CACHE to a folder of your own")
    place = blake3(os.fsencode(files[0].path)).hexdigest(8)
    temporary = folder / f".{secrets.token_hex(8)}"  # several miners of one machine may do this at once
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        temporary.write_bytes(msgspec.json.encode(files))
        temporary.replace(folder / f"copy-{place}.json")
    return digest


def register(files: Sequence[Path]) -> Digest:
    """Hash the files of a base, add them to the index, and return its digest. Blocking. Raises SetupError."""
    return remember([hashed(file) for file in files])


def copies(digest: str) -> Iterator[list[StoredFile]]:
    """Yield the intact copies of a base. Blocking: files that were written since are hashed again."""
    for entry in sorted(entry for folder in _folders(digest) for entry in folder.glob("copy-*.json")):
        with suppress(OSError, msgspec.DecodeError):  # this copy is gone
            stored = msgspec.json.decode(entry.read_bytes(), type=list[StoredFile])
            current = [_refreshed(file) for file in stored]
            if current == stored or remember(current) == digest:
                yield current
            else:
                entry.unlink()


def find(digest: str) -> list[StoredFile] | None:
    """Return one of the `copies`, or None."""
    return next(copies(digest), None)


def _refreshed(file: StoredFile) -> StoredFile:
    status = os.stat(file.path)
    is_unchanged = (status.st_size, status.st_mtime_ns) == (file.length, file.modified)
    return file if is_unchanged else hashed(Path(file.path))


def locate(digest: str) -> list[Path]:
    """Return the safetensors files of a base. Blocking. Raises SetupError if this machine lacks them."""
    files = find(digest)
    if files is None:
        raise SetupError(
            f"the base model {digest[:12]} is not on this machine, or its files have changed; "
            "put it back, or give train, validator or export a copy with --base.allow FOLDER"
        )
    return [Path(file.path) for file in files]
