"""Open an SQLite file for writing, or a snapshot of it for reading, on any file system; copy one that is in use."""

import contextlib
import os
import shutil
import sqlite3
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from fedgpt2.errors import RunDirectoryError
from fedgpt2.system.storage.file_systems import file_system
from fedgpt2.system.storage.files import disk_full

# ways to open a file, best first: SQLite's VFS, which decides how the file is locked, and the journal mode
_WAYS = (("unix", "WAL"), ("unix", "TRUNCATE"), ("unix-none", "TRUNCATE"))
_PAGE_BYTES = 1024  # with SQLite's default of 4096, the rows of a ledger (2 to 4 KB) would leave pages half empty
# The operating system caches the file anyway. SQLite's default of 2 MB fills over a thousand rounds, and its pages
# split the free blocks that large tensors would use again, so that the process grows by many times that size.
_CACHE_KIB = 128
_INDEX_BYTES = 1 << 15
_LACKING = ("SQLITE_IOERR", "SQLITE_CANTOPEN")  # errors if the file system lacks shared memory or locks


class Database:
    """An open SQLite file that any thread may use. Its methods raise DiskFullError or RunDirectoryError."""

    def __init__(self, path: Path, *, reading: bool = False) -> None:
        """Open or create the file; with `reading`, open a snapshot that later writes do not change."""
        self._path = path
        self._lock = threading.RLock()
        with self._exclusive():
            self.connection = snapshot(path) if reading else open_database(path)

    def close(self) -> None:
        """Close the file."""
        with self._lock:
            self.connection.close()

    @contextlib.contextmanager
    def transaction(self) -> Iterator[sqlite3.Connection]:
        """Yield the connection; its writes are committed together, or not at all if the `with` block raises.

        Within another transaction, it is part of that one.
        """
        with self._exclusive():
            is_nested = self.connection.in_transaction
            if is_nested:
                yield self.connection
                return
            self.connection.execute("BEGIN IMMEDIATE")
            try:
                yield self.connection
            except BaseException:
                if self.connection.in_transaction:  # on a full disk, SQLite has rolled it back already
                    self.connection.execute("ROLLBACK")
                raise
            self.connection.execute("COMMIT")

    @contextlib.contextmanager
    def walk(self, sql: str, *values: object) -> Iterator[sqlite3.Cursor]:
        """Yield a cursor over the rows that a query returns; only one row is in memory at a time."""
        with self._exclusive(), contextlib.closing(self.connection.execute(sql, values)) as rows:
            yield rows

    def rows(self, sql: str, *values: object) -> list[tuple[Any, ...]]:
        """Return all rows of a query."""
        with self.walk(sql, *values) as rows:
            return rows.fetchall()

    def has_table(self, name: str) -> bool:
        """Whether the file has this table."""
        return bool(self.rows("SELECT 1 FROM sqlite_master WHERE name = ?", name))

    @contextlib.contextmanager
    def _exclusive(self) -> Iterator[None]:
        with self._lock, _errors(self._path):
            yield


@contextlib.contextmanager
def _errors(path: Path) -> Iterator[None]:
    try:
        yield
    except sqlite3.Error as error:
        if "disk is full" in str(error) or _is_full(path.parent):
            raise disk_full(path) from error
        where = f" on {file_system(path.parent)}" if "disk I/O" in str(error) else ""
        raise RunDirectoryError(f"{path}: {error}{where}") from error


def _is_full(folder: Path) -> bool:
    """Whether there is no room for the index of a write-ahead log; SQLite then reports other errors."""
    return os.access(folder, os.W_OK) and shutil.disk_usage(folder).free < _INDEX_BYTES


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
        db.execute("PRAGMA fullfsync=ON")  # F_FULLFSYNC on macOS, also for checkpoints of the log; elsewhere no effect
        db.execute(f"PRAGMA page_size={page_bytes}")  # changes only a new file
        db.execute(f"PRAGMA journal_mode={journal}")
        db.execute("PRAGMA locking_mode=NORMAL")
        db.execute("PRAGMA synchronous=FULL")
        db.execute(f"PRAGMA cache_size=-{_CACHE_KIB}")
        db.execute("SELECT 1 FROM sqlite_master").fetchone()  # fails if the file system lacks shared memory or locks
        failing.pop_all()
    return db


def copy_database(source: Path, out: Path) -> None:
    """Copy the present contents of `source` to the file `out`, while other connections may write to `source`.

    Raises DiskFullError or RunDirectoryError.
    """
    with contextlib.closing(Database(source, reading=True)) as now:
        ((page_bytes,),) = now.rows("PRAGMA page_size")
        with _errors(out), contextlib.closing(open_database(out, page_bytes)) as copy:
            now.connection.backup(copy)


def copy_untouched(source: Path, out: Path) -> None:
    """Do as `copy_database`, but write nothing beside `source`, as SQLite does even for a reader. Also raises OSError.

    If a writer changes the files meanwhile, the copy is made through SQLite after all.
    """

    def versions() -> dict[str, tuple[int, int]]:
        found = {}
        for suffix in ("", "-wal", "-journal"):
            with contextlib.suppress(FileNotFoundError):
                status = os.stat(f"{source}{suffix}")
                found[suffix] = (status.st_size, status.st_mtime_ns)
        return found

    before = versions()
    with contextlib.suppress(FileNotFoundError):  # a writer has closed the file
        for suffix in before:
            shutil.copyfile(f"{source}{suffix}", f"{out}{suffix}")
    if versions() == before:
        Database(out).close()  # applies the log, or takes back an unfinished transaction
        return
    for suffix in before:
        Path(f"{out}{suffix}").unlink(missing_ok=True)
    copy_database(source, out)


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
