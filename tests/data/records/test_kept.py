"""Kept records give the pages of their files, without the files, the cache or any reader."""

import errno
import json
import os
import shutil
import stat
from dataclasses import replace

import msgspec
import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.formats import plain_text
from fedgpt2.data.formats.open_file import OpenFile, RecordText
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.records import kept
from fedgpt2.data.records.frames import batches_of, values_in, written
from fedgpt2.data.sources import keep_records, notices, open_source
from fedgpt2.errors import CorpusError, DiskFullError
from fedgpt2.model.chat.messages import Chat, Message, Use
from fedgpt2.system.storage import files as storage
from tests.data.hub import LoopbackHub

ROWS = [{"question": f"What about ticket {n}?", "answer": f"desk {n % 3}", "id": f"secret-{n}"} for n in range(80)]


def write_lines(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))


def prose(number, words):
    return " ".join(f"word{number * 31 + place}" for place in range(words))


def conversations(folder):
    write_lines(folder / "train.jsonl", ROWS[:60])
    write_lines(folder / "test.jsonl", ROWS[60:])


def marked(folder):
    write_lines(folder / "a.jsonl", (row | {"split": "train" if n % 5 else "test"} for n, row in enumerate(ROWS)))


def sheets(folder):
    book = openpyxl.Workbook()
    for sheet, rows in ((book.active, ROWS[:60]), (book.create_sheet("test"), ROWS[60:])):
        for row in [ROWS[0].keys(), *(each.values() for each in rows)]:
            sheet.append([*row])
    book.save(folder / "a.xlsx")


def short_texts(folder):
    for number in range(170):
        (folder / f"{number}.txt").write_text(prose(number, 130))


def long_text(folder):
    (folder / "book.txt").write_text(prose(1, 20_000))


def row_groups(folder):
    table = pyarrow.table({"text": [prose(number, 300) for number in range(120)]})
    pyarrow.parquet.write_table(table, folder / "a.parquet", row_group_size=5)


@pytest.fixture
def config(tmp_path):
    (tmp_path / "data").mkdir()
    return DataSource(str(tmp_path / "data"), cache=str(tmp_path / "cache"))


@pytest.fixture
def begun(tmp_path, config):
    """The settings of a run that keeps the records of `conversations`."""
    conversations(tmp_path / "data")
    keep_records(open_source(config), tmp_path / "kept")
    return replace(config, kept_rows=str(tmp_path / "kept"))


def pages_of(source):
    pages = [source.documents(pool, page) for pool in Pool for page in range(source.pools[pool])]
    return source.name, source.files(), source.reading, notices(source), pages


def questions(config):
    return [chat.messages[0].content for chat in read_chats(Files.of(config, print))]


@pytest.mark.parametrize("write", [conversations, marked, sheets, short_texts, long_text, row_groups])
def test_the_pages_are_the_same_without_files_cache_and_readers(tmp_path, config, monkeypatch, write):
    monkeypatch.setattr(plain_text, "LONGEST", 50_000)
    write(tmp_path / "data")
    source = open_source(config)
    pages = pages_of(source)
    keep_records(source, tmp_path / "kept")
    shutil.rmtree(tmp_path / "data")
    shutil.rmtree(tmp_path / "cache")
    if write is not row_groups:  # a run opens these by its manifest, without any reader
        monkeypatch.delattr(OpenFile, "_read")

    assert pages_of(open_source(replace(config, kept_rows=str(tmp_path / "kept")))) == pages


@pytest.mark.parametrize("write", [conversations, row_groups])
def test_the_pages_are_the_same_without_the_hub(tmp_path, config, serve, write):
    write(tmp_path / "data")
    hub = serve(LoopbackHub("a/b", "c" * 40, {file.name: file.read_bytes() for file in (tmp_path / "data").iterdir()}))
    config = replace(config, source="hf://datasets/a/b")
    source = open_source(config)
    pages = pages_of(source)
    keep_records(source, tmp_path / "kept")
    shutil.rmtree(tmp_path / "cache")
    hub.files.clear()

    assert pages_of(open_source(replace(config, kept_rows=str(tmp_path / "kept")))) == pages


def test_a_batch_keeps_every_field():
    call = {"tool_calls": [{"function": {"name": "f", "arguments": {"b": 1.5, "a": [None, True]}}}]}
    messages = [Message("user", "Hi"), *(Message("assistant", "", call, use) for use in Use)]
    chat = Chat(messages, [{"name": "f"}], {"enable_thinking": False}, "line 7", others={"id": 3}, side="test")
    odd = msgspec.structs.replace(chat, messages=[Message("user", "half \ud83d")], others={"id": 1 << 70})
    batches = [[chat, "bare", RecordText.of("text", "row 2", {"id": "x"}, "train")], [odd]]
    frames = []
    list(written(batches, frames.append))
    raw = b"".join(frames)

    found = list(batches_of(values_in(lambda start, stop: raw[start:stop], 0, len(raw))))

    assert found == batches
    assert (found[0][2].place, found[0][2].others, found[0][2].side) == ("row 2", {"id": "x"}, "train")
    # a new field needs a place in the frames
    assert Chat.__struct_fields__ == ("messages", "tools", "variables", "place", "others", "side")
    assert Message.__struct_fields__ == ("role", "content", "further", "use")


def test_the_files_are_read_once_and_prepared_once(tmp_path, config, monkeypatch):
    conversations(tmp_path / "data")
    source = open_source(config)
    monkeypatch.delattr(OpenFile, "_read")

    keep_records(source, tmp_path / "kept")
    open_source(replace(config, kept_rows=str(tmp_path / "kept")))

    assert len([*(tmp_path / "cache/text/prepared").iterdir()]) == 1


@pytest.mark.parametrize("content", [None, b"cut"])
def test_records_that_the_cache_has_lost_are_read_again(tmp_path, config, content):
    conversations(tmp_path / "data")
    source = open_source(config)
    (cached,) = (tmp_path / "cache/text/records").iterdir()
    cached.unlink() if content is None else cached.write_bytes(content)

    keep_records(source, tmp_path / "kept")

    shutil.rmtree(tmp_path / "data")
    assert len(questions(replace(config, kept_rows=str(tmp_path / "kept")))) == len(ROWS)


def test_only_their_owner_reads_them(tmp_path, begun):
    files = [tmp_path / "kept/records", *(tmp_path / "cache/text/records").iterdir()]
    assert [stat.S_IMODE(path.stat().st_mode) for path in (tmp_path / "kept", *files)] == [0o700, 0o600, 0o600]
    assert files[0].stat().st_size < sum(path.stat().st_size for path in (tmp_path / "data").iterdir()) / 2


def test_they_hide_no_edit_and_no_new_file(tmp_path, begun):
    write_lines(tmp_path / "data/more.jsonl", [{"question": "More?", "answer": "Yes."}])
    assert "More?" in questions(begun)
    (tmp_path / "data/more.jsonl").unlink()
    file = tmp_path / "data/train.jsonl"
    file.write_text(file.read_text().replace("ticket 1?", "ticket X?"))
    assert "What about ticket X?" in questions(begun)


def test_they_stand_for_a_copy_and_for_a_part_that_is_gone(tmp_path, begun, monkeypatch, caplog):
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    (tmp_path / "data/test.jsonl").unlink()
    monkeypatch.delattr(OpenFile, "_read")

    assert len(questions(begun)) == len(questions(replace(begun, source=str(tmp_path / "copy")))) == len(ROWS)
    keep_records(open_source(begun), tmp_path / "kept")
    assert "cannot find test.jsonl" in caplog.text


def test_they_stand_for_no_other_source_or_settings(tmp_path, begun):
    assert len(questions(replace(begun, source=str(tmp_path / "data/train.jsonl")))) == 60
    assert "secret-1" in questions(replace(begun, column="id,answer"))
    with pytest.raises(CorpusError, match="names no file"):
        questions(replace(begun, source=str(tmp_path / "mistyped.jsonl")))


@pytest.mark.parametrize("place", [20, -100, -1])
def test_damaged_ones_are_refused(tmp_path, begun, place):
    raw = bytearray((tmp_path / "kept/records").read_bytes())
    raw[place] ^= 1
    (tmp_path / "kept/records").write_bytes(raw)
    with pytest.raises(CorpusError, match=r"is damaged; restore|later version"):
        questions(begun)


def test_a_full_disk_leaves_the_former_ones(tmp_path, config, begun, monkeypatch):
    def full(_descriptor):
        raise OSError(errno.ENOSPC, "full")

    before = (tmp_path / "kept/records").read_bytes()
    write_lines(tmp_path / "data/train.jsonl", ROWS[:50])
    source = open_source(config)
    monkeypatch.setattr(kept, "fsync_folder", lambda _folder: None)
    monkeypatch.setattr(storage, "_flush", full)

    with pytest.raises(DiskFullError):
        keep_records(source, tmp_path / "kept")

    assert os.listdir(tmp_path / "kept") == ["records"]
    assert (tmp_path / "kept/records").read_bytes() == before


def test_larger_data_is_not_kept(tmp_path, config, begun, monkeypatch):
    assert kept.MOST_BYTES >= 10**9
    monkeypatch.setattr(kept, "MOST_BYTES", 1000)
    keep_records(open_source(config), tmp_path / "kept")
    assert not os.listdir(tmp_path / "kept")
