"""Lines that are added to a file whole or not at all."""

import os
from pathlib import Path

import pytest

from fedgpt2.errors import DiskFullError
from fedgpt2.system.storage.files import append_line, disk_errors


def test_half_a_line_is_undone_and_the_next_is_a_line_of_its_own(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    lines = tmp_path / "rounds.jsonl"
    append_line(lines, b"1\n")
    write = os.write
    with monkeypatch.context() as nearly_full:
        nearly_full.setattr("os.write", lambda descriptor, line: write(descriptor, line[: len(line) // 2]))
        with pytest.raises(DiskFullError, match="no space left"), disk_errors(lines):
            append_line(lines, b"22\n")
    append_line(lines, b"3\n")
    assert lines.read_bytes() == b"1\n3\n"
