"""Open an SQLite file for writing, or a snapshot of it for reading, on any file system; copy one that is in use."""

import contextlib
import sqlite3
from pathlib import Path

from fedgpt2.errors import RunDirectoryError

__all__ = ["copy_database", "open_database", "snapshot"]

# ways to open a file, best first: SQLite's VFS, which decides how the file is locked, and the journal mode
_WAYS = (("unix", "WAL"), ("unix", "TRUNCATE"), ("unix-none", "TRUNCATE"))
_PAGE_BYTES = 1024  # with SQLite's default of 4096, the rows of a ledger (2 to 4 KB) would leave pages half empty
# The operating system caches the file anyway. SQLite's default of 2 MB fills over a thousand rounds, and its pages
# split the free blocks that large tensors would use again, so that the process grows by many times that size.
_CACHE_KIB = 128
_LACKING = ("SQLITE_IOERR", "SQLITE_CANTOPEN")  # errors if the file system lacks shared memory or locks


def open_database(path: Path, page_bytes: int = _PAGE_BYTES) -> sqlite3.Connection:
    """Return a connection that can write to the file; creates a missing file. Raises sqlite3.Error.

    Network and container file systems may lack the shared memory that a write-ahead log needs; the file then has a
    rollback journal. If they also lack fcntl locks, the file is not locked. Then nothing stops a second process from
    writing to the file and damaging it, so start only one program that writes to it.
    """
    for vfs, journal in _WAYS[:-1]:
        try:
            return _opened(path, page_bytes, vfs, journal)
        except sqlite3.OperationalError as error:
            if not error.sqlite_errorname.startswith(_LACKING):
                raise
    return _opened(path, page_bytes, *_WAYS[-1])


def _opened(path: Path, page_bytes: int, vfs: str, journal: str) -> sqlite3.Connection:
    with contextlib.ExitStack() as failing:
        db = _connect(path, f"vfs={vfs}")
        failing.callback(db.close)
        if journal != "WAL":
            db.execute("PRAGMA locking_mode=EXCLUSIVE")  # to read an existing write-ahead log without shared memory
        db.execute(f"PRAGMA page_size={page_bytes}")  # changes only a new file
        db.execute(f"PRAGMA journal_mode={journal}")
        db.execute("PRAGMA locking_mode=NORMAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute(f"PRAGMA cache_size=-{_CACHE_KIB}")
        db.execute("SELECT 1 FROM sqlite_master").fetchone()  # fails if the file system lacks shared memory or locks
        failing.pop_all()
    return db


def copy_database(source: Path, out: Path) -> None:
    """Copy the present contents of `source` to the file `out`, while other connections may write to `source`."""
    with contextlib.closing(snapshot(source)) as now:
        ((page_bytes,),) = now.execute("PRAGMA page_size")
        with contextlib.closing(open_database(out, page_bytes)) as copy:
            now.backup(copy)


def snapshot(path: Path) -> sqlite3.Connection:
    """Open the file read-only; the connection sees its present contents, and no later changes.

    To read a file with a write-ahead log (WAL), SQLite must write an index beside it. That fails on a read-only disk.
    The file is then read without the log if the log is empty; otherwise this function raises RunDirectoryError.
    """
    try:
        return _reading(path, "mode=ro")
    except sqlite3.OperationalError as error:
        if error.sqlite_errorname.startswith("SQLITE_IOERR"):  # a file system without locks
            return _reading(path, "mode=ro&vfs=unix-none")
        sealed = error.sqlite_errorname.startswith(("SQLITE_CANTOPEN", "SQLITE_READONLY"))
        wal = path.with_name(f"{path.name}-wal")
        if not sealed or (wal.exists() and wal.stat().st_size):
            way_out = f"; rounds wait in {wal.name}: copy the run to a folder that can be written" if sealed else ""
            raise RunDirectoryError(f"{path}: {error}{way_out}") from error
    return _reading(path, "mode=ro&immutable=1")


def _reading(path: Path, how: str) -> sqlite3.Connection:
    with contextlib.ExitStack() as failing:
        db = _connect(path, how)
        failing.callback(db.close)
        db.execute("BEGIN")
        db.execute("SELECT 1 FROM sqlite_master").fetchone()  # the first read fixes the snapshot
        failing.pop_all()
    return db


def _connect(path: Path, options: str) -> sqlite3.Connection:
    """Open a connection that any thread may use, without implicit transactions; `options`: query of the SQLite URI.

    Without a write-ahead log, a commit waits until no other connection reads the file, for at most 60 s.
    """
    uri = f"{path.absolute().as_uri()}?{options}"
    return sqlite3.connect(uri, uri=True, timeout=60.0, isolation_level=None, check_same_thread=False)
