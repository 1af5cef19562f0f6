"""Write files durably and privately, and turn the errors of the disk into the package's own.

After a power cut, a replaced file has either its old or its new content.
"""

import errno
import fcntl
import mmap
import os
import stat
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import IO

from fedgpt2.errors import DiskFullError, RunDirectoryError


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Turn an OSError in the `with` block into DiskFullError (full disk) or RunDirectoryError; both name `path`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full(path) from error
        raise RunDirectoryError(f"cannot use {path}: {error.strerror or error}") from error


def disk_full(path: Path) -> DiskFullError:
    """Return the error for a disk that has no space left to write `path`."""
    return DiskFullError(
        f"no space left to write {path}; free some space and start again: a run goes on after its last checkpoint"
    )


def state_folder() -> Path:
    """Return the folder for what this user's programs must remember beyond any run. It need not exist."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state", "fedgpt2")


def make_private(folder: Path) -> None:
    """Create `folder` for its owner only. An empty one is closed to others too; any other stays. Raises OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not any(folder.iterdir()):
        keep_to_owner(folder)


def keep_to_owner(folder: Path) -> None:
    """Close a folder to other users, unless one of them owns it, or its file system cannot. Raises OSError."""
    status = folder.stat()
    if status.st_uid != os.geteuid() or status.st_mode & stat.S_ISVTX:  # a sticky one, as /tmp, is meant for all
        return
    _restrict(folder, 0o700)


def keep_file_to_owner(file: IO[bytes]) -> None:
    """Close an open file to other users, unless its file system cannot. Raises OSError."""
    _restrict(file.fileno(), 0o600)


def _restrict(file: Path | int, mode: int) -> None:
    try:
        os.chmod(file, mode)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EROFS, errno.ENOTSUP):
            raise


def _flush(descriptor: int) -> None:
    """Make a file's content survive a power cut. Raises OSError.

    On macOS, fsync leaves the data in the drive's cache; F_FULLFSYNC empties that too, if the file system supports it.
    """
    os.fsync(descriptor)
    if (full := getattr(fcntl, "F_FULLFSYNC", None)) is None:
        return
    try:
        fcntl.fcntl(descriptor, full)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
            raise


_WRITE_BACK = 1 << 25  # bytes


def write_parts(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o666, *, durable: bool = True) -> None:
    """Write the parts to `path`; flush them to disk if `durable`. `mode` limits the permissions of a new file."""
    with open(path, "wb", buffering=0, opener=partial(os.open, mode=mode)) as file:
        begun = 0  # bytes that the disk has begun to write
        for part in parts:
            view = memoryview(part)
            while view.nbytes:
                view = view[file.write(view) :]
            if durable and hasattr(os, "posix_fadvise") and file.tell() - begun >= _WRITE_BACK:
                # Linux now begins to write these pages to the disk; otherwise the disk would be idle until the fsync
                os.posix_fadvise(file.fileno(), begun, 0, os.POSIX_FADV_DONTNEED)
                begun = file.tell()
        if durable:
            _flush(file.fileno())


def write_durably(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Replace the content of `path` atomically, as `replace_durably` does."""
    replace_durably(path, [data], mode)


def replace_durably(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o644) -> None:
    """Replace the content of `path` atomically: temporary file, fsync, rename, fsync of the folder."""
    temporary = path.with_name(f".{path.name}.tmp")
    with disk_errors(path):
        try:
            write_parts(temporary, parts, mode)
            temporary.chmod(mode)
            temporary.replace(path)
        finally:  # a large one would keep the disk full
            temporary.unlink(missing_ok=True)
        fsync_folder(path.parent)


def append_line(path: Path, line: bytes, mode: int = 0o644, *, durable: bool = True) -> None:
    """Append a whole line or nothing; flush it to disk if `durable`. Raises OSError.

    (On a nearly full disk, `os.write` may write a part of the line without an error; this part is removed again.)
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
    try:
        written = os.write(descriptor, line)
        if written < len(line):
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
            raise OSError(errno.ENOSPC, "no space for a whole line")
        if durable:
            _flush(descriptor)
    finally:
        os.close(descriptor)


def end_of(content: bytes, path: Path) -> int:
    """Return where `content` ends in the file, at its last place; 0 if the file lacks it. Raises OSError."""
    if not path.exists() or not path.stat().st_size:
        return 0
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        place = data.rfind(content)
        return place + len(content) if place >= 0 else 0


def fsync_folder(folder: Path) -> None:
    """Make renames inside `folder` durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        _flush(descriptor)
    finally:
        os.close(descriptor)
