"""A cache on disk that any number of processes can share.

    DIR/KIND/NAME        a file's content, and then its BLAKE3 digest
    DIR/prepared/NAME    a large file with digests of its own (`data.preparation.prepared_file`)
    DIR/locks/KIND-NN    lock, held by a process while it fetches a file of this kind

A file is written under a temporary name and then renamed, so killing a process damages no file. After a power cut a
file may be incomplete: its digest is then wrong, and its content is fetched again.
"""

import contextlib
import errno
import fcntl
import math
import os
import secrets
import tempfile
import time
import zlib
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from threading import Event, Lock
from typing import IO, NamedTuple

import blake3

from fedgpt2.config import path_of
from fedgpt2.errors import CorpusError, Reason, Refused
from fedgpt2.system.storage.files import keep_to_owner, write_parts

_LOCKS = 64  # lock files per kind; names that share a lock file are fetched one after the other
_LONGEST_WAIT = 60.0  # seconds to wait for a lock; its holder may be suspended, or be waiting for a server
_POLL_SECONDS = 0.05  # between two attempts to take a lock
_STALE_SECONDS = 3600.0  # older temporary files are removed: the process that wrote them has died
_DIGEST_BYTES = 32
_KEPT_SHARE = 0.9  # fraction of the capacity that stays in use after a clean-up
_NO_SPACE = (errno.ENOSPC, errno.EDQUOT, errno.EROFS)


class Draft(NamedTuple):
    """A file that is being written for the cache."""

    file: IO[bytes]
    folder: Path | None  # that it is in; None: the system's temporary folder
    keep: Callable[[], object]  # gives it its name


@dataclass
class Store:
    """Stores files by kind and name. If they exceed about `capacity` bytes, it removes the least recently used."""

    folder: Path
    capacity: int
    _written: float = field(default=math.inf, repr=False)  # bytes written since the last clean-up; at first infinite
    _lock: Lock = field(default_factory=Lock, repr=False)

    @classmethod
    def open(cls, folder: str, gigabytes: float) -> "Store":
        """Open or create the cache. Raises CorpusError if the folder cannot be used, but not for a full disk."""
        path = path_of("--data.cache", folder) / "text"
        with _ignore_full_disk(path):
            (path / "locks").mkdir(parents=True, exist_ok=True)
            keep_to_owner(path)  # it has the text of files that others may not read
        return cls(path, int(gigabytes * 1e9))

    def get(self, kind: str, name: str) -> bytes | None:
        """Return the content of a file; None if it is missing or damaged. Raises CorpusError."""
        path = self.folder / kind / name
        try:
            raw = path.read_bytes()
            data = raw[:-_DIGEST_BYTES]
            if raw[-_DIGEST_BYTES:] != blake3.blake3(data).digest():
                return None
        except FileNotFoundError:
            return None
        except OSError as error:
            raise _unusable(path, error) from error
        with contextlib.suppress(OSError):  # another process has removed the file, or another user owns it
            os.utime(path)
        return data

    def put(self, kind: str, name: str, data: bytes) -> None:
        """Store a file, unless the disk is full or read-only. Raises CorpusError for other errors."""
        path = self.folder / kind / name
        temporary = _temporary(path)
        with _ignore_full_disk(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            try:
                write_parts(temporary, [data, blake3.blake3(data).digest()], durable=False)
                temporary.replace(path)
            except OSError:
                temporary.unlink(missing_ok=True)
                raise
            self._trim_if_due(len(data))

    @contextlib.contextmanager
    def reading(self, kind: str, name: str) -> Iterator[IO[bytes] | None]:
        """Open a large file, which checks its own content; yields None if it is missing. Raises CorpusError."""
        path = self.folder / kind / name
        with contextlib.ExitStack() as stack:
            try:
                file = stack.enter_context(path.open("rb"))
            except FileNotFoundError:
                file = None
            except OSError as error:
                raise _unusable(path, error) from error
            with contextlib.suppress(OSError):  # as in `get`
                os.utime(path)
            yield file

    @contextlib.contextmanager
    def writing(self, kind: str, name: str) -> Iterator["Draft"]:
        """Write a large file, which is removed unless the block keeps it. Raises CorpusError for any OSError.

        If the cache is read-only or full from the start, the file is in the system's temporary folder and never kept.
        """
        path = self.folder / kind / name
        try:
            with contextlib.ExitStack() as stack:
                yield _draft(path, stack)
        except OSError as error:
            raise _unusable(path.parent, error) from error

    def forgetful(self) -> CorpusError:
        """Return the error for a file that was written, and cannot be read back."""
        return CorpusError(f"{self.folder}: does not keep what is written; --data.cache names another folder")

    def remove(self, kind: str, name: str) -> None:
        """Remove a file, if it exists."""
        path = self.folder / kind / name
        with _ignore_full_disk(path):
            path.unlink(missing_ok=True)

    def names(self, kind: str) -> list[str]:
        """Names of the files of a kind, sorted."""
        return sorted(path.name for path in (self.folder / kind).glob("[!.]*"))

    @contextlib.contextmanager
    def lock(
        self, kind: str, name: str, stop: Event | None = None, advancing: Callable[[], bool] = lambda: False
    ) -> Iterator[None]:
        """Lock a name while its content is fetched, so that other threads and processes wait for the result.

        The lock only avoids double work. If it is not free within a minute, or the disk is full, the `with` block runs
        without it. Raises Refused(cancelled) if `stop` is set before the lock is taken. To avoid a deadlock, nested
        locks must be taken in the same order everywhere, such as kind "pages" before "footers".
        `advancing` is called while this call waits; whenever it returns True, the minute begins anew.
        """
        path = self.folder / "locks" / f"{kind}-{zlib.crc32(name.encode()) % _LOCKS:02d}"
        with contextlib.ExitStack() as held:
            with _ignore_full_disk(path):
                path.parent.mkdir(parents=True, exist_ok=True)
                descriptor = os.open(path, os.O_RDWR | os.O_CREAT, 0o600)
                held.callback(os.close, descriptor)
                _wait_for_lock(descriptor, stop or Event(), advancing)
            yield

    def trim(self) -> None:
        """Remove temporary files of dead processes; if the cache is too large, also the least recently used files."""
        with self.lock("trim", ""):
            files = sorted(self._scan())
            total = sum(size for _, size, _ in files)
            excess = total - self.capacity * _KEPT_SHARE if total > self.capacity else 0.0
            for _, size, path in files:
                if excess <= 0:
                    break
                self.remove(str(path.parent.relative_to(self.folder)), path.name)
                excess -= size

    def _trim_if_due(self, size: int) -> None:
        """Trim after the first write, and whenever a twentieth of the capacity was written since the last time."""
        with self._lock:
            due = self._written + size > self.capacity / 20
            self._written = 0 if due else self._written + size
        if due:
            self.trim()

    def _scan(self) -> Iterator[tuple[float, int, Path]]:
        """Yield time of last use, size and path of each file; removes old temporary files."""
        for path in self.folder.rglob("*"):
            with contextlib.suppress(FileNotFoundError):  # another process may remove files at the same time
                if path.parent.name == "locks" or not path.is_file():
                    continue
                status = path.stat()
                if path.suffix != ".tmp":
                    yield status.st_mtime, status.st_size, path
                elif time.time() - status.st_mtime > _STALE_SECONDS:
                    path.unlink()


def _draft(path: Path, stack: contextlib.ExitStack) -> Draft:
    temporary = _temporary(path)
    with _ignore_full_disk(path):
        path.parent.mkdir(parents=True, exist_ok=True)
        file = stack.enter_context(temporary.open("xb+"))
        stack.callback(temporary.unlink, missing_ok=True)
        return Draft(file, path.parent, partial(temporary.replace, path))
    return Draft(stack.enter_context(tempfile.TemporaryFile()), None, lambda: None)  # type: ignore[unreachable]


def _temporary(path: Path) -> Path:
    return path.with_name(f".{path.name}.{secrets.token_hex(8)}.tmp")


def _wait_for_lock(descriptor: int, stop: Event, advancing: Callable[[], bool]) -> None:
    """Lock a file, or return without the lock after a minute. Raises Refused(cancelled) soon after `stop` is set."""
    end = time.monotonic() + _LONGEST_WAIT
    while not stop.is_set():
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            end = time.monotonic() + _LONGEST_WAIT if advancing() else end
            if time.monotonic() < end:
                stop.wait(_POLL_SECONDS)
                continue
        except OSError:  # a file system without locks
            pass
        return
    raise Refused(Reason.CANCELLED, "reading the text was cancelled")


@contextlib.contextmanager
def _ignore_full_disk(path: Path) -> Iterator[None]:
    """Leave the `with` block if the disk is full or read-only; raise CorpusError for any other OSError."""
    try:
        yield
    except OSError as error:
        if error.errno not in _NO_SPACE:
            raise _unusable(path, error) from error


def _unusable(path: Path, error: OSError) -> CorpusError:
    return CorpusError(
        f"{path}: cannot be used as cache ({error.strerror or error}); --data.cache names another folder"
    )
