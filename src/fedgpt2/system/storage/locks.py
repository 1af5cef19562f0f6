"""Lock a folder against other processes."""

import fcntl
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from fedgpt2.errors import RunDirectoryError
from fedgpt2.system.storage.files import disk_errors, make_private

_LOCK = "lock"
_ATTEMPTS = 200  # to take a lock that `is_in_use` is testing
_PAUSE_SECONDS = 0.01  # between two of these


@contextmanager
def exclusive(folder: Path, refusal: str) -> Iterator[bool]:
    """Lock `folder` against other processes that call this function; yields False on a file system without locks.

    Raises RunDirectoryError if another process has the lock; its message is the folder's name and `refusal`.
    """
    with disk_errors(folder):
        make_private(folder)
        file = (folder / _LOCK).open("w+")
    with file:
        for lock in (fcntl.flock, fcntl.lockf):
            try:
                _take(lock, file.fileno())
            except (BlockingIOError, PermissionError) as error:
                raise RunDirectoryError(f"{folder} {refusal}") from error
            except OSError:
                continue
            yield True
            return
        yield False


def _take(lock: Callable[[int, int], object], descriptor: int) -> None:
    """Take the exclusive lock. It waits only for shared ones, which `is_in_use` has for a moment. Raises OSError."""
    for _ in range(_ATTEMPTS):
        with suppress(BlockingIOError, PermissionError):
            lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        lock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)  # raises if another process has the exclusive one
        lock(descriptor, fcntl.LOCK_UN)
        time.sleep(_PAUSE_SECONDS)
    lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_in_use(folder: Path) -> bool | None:
    """Whether another process is in a block of `exclusive` for `folder`; None on a file system without locks.

    It writes nothing. Raises RunDirectoryError.
    """
    with disk_errors(folder):
        try:
            file = (folder / _LOCK).open("r")
        except FileNotFoundError:
            return False
    with file:
        for lock in (fcntl.flock, fcntl.lockf):
            try:
                lock(file.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                return True
            except OSError:
                continue
            return False
    return None


@contextmanager
def in_turn(folder: Path) -> Iterator[None]:
    """Create `folder`, and wait until no other process is in such a block for it. Raises RunDirectoryError."""
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # some network file systems lock no folders
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)
