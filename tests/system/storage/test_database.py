"""SQLite files where the file system lacks what a write-ahead log needs."""

import sqlite3
from contextlib import closing

import pytest

from fedgpt2.errors import RunDirectoryError
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.system.storage import database


class Lacking(sqlite3.Connection):
    """A connection on a file system where SQLite's own locks fail."""

    def execute(self, sql, *values):
        if "sqlite_master" in sql or "journal_mode" in sql:
            error = sqlite3.OperationalError("disk I/O error")
            error.sqlite_errorname = "SQLITE_IOERR_LOCK"
            raise error
        return super().execute(sql, *values)


@pytest.fixture
def without_locks(monkeypatch):
    """Only connections without locks work."""
    real = sqlite3.connect

    def connect(address, **settings):
        return real(address, factory=sqlite3.Connection if "vfs=unix-none" in address else Lacking, **settings)

    monkeypatch.setattr(database.sqlite3, "connect", connect)


def journal_mode(path):
    with closing(database.open_database(path)) as db:
        db.execute("CREATE TABLE IF NOT EXISTS t (a)")
        return db.execute("PRAGMA journal_mode").fetchone()[0]


def test_a_file_system_without_shared_memory_has_a_rollback_journal(tmp_path):
    path = tmp_path / "a b.sqlite"
    assert journal_mode(path) == "wal"
    (tmp_path / "a b.sqlite-shm").symlink_to("nowhere/at/all")  # the file that is mapped
    assert journal_mode(path) == "truncate"


def test_a_file_system_without_the_locks_of_fcntl(tmp_path, without_locks):
    path = tmp_path / "ledger.sqlite"
    with closing(Ledger(path)) as ledger:
        ledger.create("ab")
        with closing(ledger.reader()) as reader:
            assert reader.meta("run_id") == "ab"


def test_an_io_error_names_the_file_system(tmp_path, monkeypatch):
    monkeypatch.setattr(database.sqlite3, "connect", lambda address, **settings: Lacking(address, **settings))
    with pytest.raises(RunDirectoryError, match=r"ledger\.sqlite: disk I/O error on \w+"):
        Ledger(tmp_path / "ledger.sqlite")
