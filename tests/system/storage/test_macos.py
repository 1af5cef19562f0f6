"""Durable writes on macOS, whose fsync leaves the data in the drive's cache."""

import errno
import fcntl
import os
from contextlib import closing

import pytest

from fedgpt2.errors import RunDirectoryError
from fedgpt2.system.storage.database import open_database
from fedgpt2.system.storage.files import append_line, write_durably

F_FULLFSYNC = 51


@pytest.fixture
def drive(monkeypatch):
    """Give this system F_FULLFSYNC, which calls a function with the file's descriptor."""
    monkeypatch.setattr(fcntl, "F_FULLFSYNC", F_FULLFSYNC, raising=False)
    return lambda flush: monkeypatch.setattr(fcntl, "fcntl", lambda file, what: {F_FULLFSYNC: flush}[what](file))


def failing(number):
    def flush(_descriptor):
        raise OSError(number, os.strerror(number))

    return flush


def test_files_folders_and_lines_are_flushed_from_the_drives_cache(tmp_path, drive):
    flushed = []
    drive(lambda descriptor: flushed.append(os.fstat(descriptor).st_ino))
    write_durably(tmp_path / "file", b"text")
    append_line(tmp_path / "lines", b"line\n")
    append_line(tmp_path / "log", b"line\n", durable=False)
    assert flushed == [(tmp_path / name).stat().st_ino for name in ("file", ".", "lines")]


def test_a_file_system_may_lack_it_but_a_failing_drive_is_reported(tmp_path, drive):
    drive(failing(errno.ENOTSUP))
    write_durably(tmp_path / "file", b"old")
    drive(failing(errno.EIO))
    with pytest.raises(RunDirectoryError, match="Input/output error"):
        write_durably(tmp_path / "file", b"new")
    assert (tmp_path / "file").read_bytes() == b"old"


def test_sqlite_does_the_same(tmp_path):
    with closing(open_database(tmp_path / "file.sqlite")) as database:
        assert database.execute("PRAGMA fullfsync").fetchone() == (1,)
