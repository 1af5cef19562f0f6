"""A file gives what its owner means, however it is stored, or is refused with the flags of each reading."""

import csv
import json
import re
from datetime import date, datetime

import openpyxl
import pyarrow
import pyarrow.parquet
import pytest

from fedgpt2.config import Data, DataSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.sources import open_corpus, open_source
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.template import plain_template


def saved(file, rows):
    if file.suffix == ".parquet":
        pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), file, row_group_size=1)
    elif file.suffix == ".jsonl":
        file.write_text("".join(json.dumps(row, default=str) + "\n" for row in rows))
    elif file.suffix == ".xlsx":
        book = openpyxl.Workbook()
        for row in (["Our tickets"], [], list(rows[0]), *(list(row.values()) for row in rows)):
            book.active.append(row)
        book.create_sheet("empty")
        book.save(file)
    else:
        with file.open("w", newline="") as opened:
            csv.writer(opened).writerows([rows[0], *(row.values() for row in rows)])
    return file


def source(file, **settings):
    return DataSource(str(file), cache=str(file.parent / "cache"), **settings)


def dialogues(file, **settings):
    files = Files.of(source(file, **settings), lambda _: None).by(Rules(template=plain_template()))
    return [[(each.role, each.content) for each in chat.messages] for chat in read_chats(files)]


def advised(file, flag):
    with pytest.raises(UnreadableTextError) as refusal:
        open_source(source(file))
    return re.findall(rf"--data\.{flag} ([\w,=]*\w)", str(refusal.value))


def ticket(number):
    return f"Where is my parcel with the number {number}?"


@pytest.mark.parametrize("suffix", [".jsonl", ".parquet", ".xlsx"])
@pytest.mark.parametrize(
    ("stored", "meant"), [(2.0, "2"), (2.5, "2.5"), ("007", "007"), (date(2024, 1, 5), "2024-01-05"), ("a\nb", "a\nb")]
)
def test_an_answer_has_one_text_in_all_formats(tmp_path, suffix, stored, meant):
    file = saved(tmp_path / f"a{suffix}", [{"question": ticket(n), "answer": stored} for n in range(3)])
    assert dialogues(file) == [[("user", ticket(n)), ("assistant", meant)] for n in range(3)]


@pytest.mark.parametrize(
    ("stored", "meant"),
    [(pyarrow.array([0.1], pyarrow.float32()), "0.1"), (pyarrow.array([datetime(2024, 1, 5)]), "2024-01-05")],
)
def test_the_types_of_parquet_do_not_show_in_an_answer(tmp_path, stored, meant):
    pyarrow.parquet.write_table(pyarrow.table({"question": ["Why?"], "answer": stored}), tmp_path / "a.parquet")
    assert dialogues(tmp_path / "a.parquet") == [[("user", "Why?"), ("assistant", meant)]]


@pytest.mark.parametrize("suffix", [".csv", ".jsonl", ".parquet", ".xlsx"])
@pytest.mark.parametrize(
    ("columns", "readings"),
    [
        (
            {"text": "A passage.", "question": None, "answer": "Here."},
            ["question,answer", "question,text,answer", "text"],
        ),
        ({"text": None, "label": 2}, ["text,label", "text"]),
        ({"system": "Sort it.", "message": None, "intent": "where"}, ["system,message,intent", "message"]),
    ],
)
def test_a_table_with_two_readings_is_refused_with_the_flags_for_each(tmp_path, suffix, columns, readings):
    rows = [{name: ticket(n) if value is None else value for name, value in columns.items()} for n in range(30)]
    file = saved(tmp_path / f"a{suffix}", rows)
    assert advised(file, "column") == readings
    assert len(dialogues(file, column=readings[0])) == len(rows)


def test_a_numeric_label_drops_no_row(tmp_path):
    file = saved(tmp_path / "a.csv", [{"question": ticket(n), "answer": f"At {n}.", "label": n % 2} for n in range(30)])
    assert advised(file, "column") == ["question,answer"]
    account = open_source(source(file, column="question,answer")).header.account
    assert account.trained + account.held_out == 30


def test_messages_beside_a_text_are_learnt(tmp_path):
    messages = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]
    for suffix in (".jsonl", ".parquet"):
        file = saved(tmp_path / f"a{suffix}", [{"messages": messages, "text": "A summary."}] * 2)
        assert dialogues(file) == [[("user", "Hi"), ("assistant", "Hello")]] * 2


@pytest.mark.parametrize("is_nested", [True, False])
def test_an_unknown_role_is_refused_until_it_is_named(tmp_path, is_nested):
    messages = [{"role": "user", "content": "Hi"}, {"role": "Support", "content": "Hello"}]
    file = saved(tmp_path / "a.jsonl", [{"messages": messages}] if is_nested else messages)
    assert advised(file, "roles") == ["Support=assistant", "Support=user"]
    assert dialogues(file, roles="Support=assistant") == [[("user", "Hi"), ("assistant", "Hello")]]


def test_a_long_row_among_short_ones_stays_whole(tmp_path):
    rows = [{"question": ticket(n), "answer": "word " * (2 if n else 900)} for n in range(100)]
    corpus = open_corpus(Data(**vars(source(saved(tmp_path / "a.jsonl", rows)))), 1024, 1)
    assert not corpus.source.header.account.packing.cut
