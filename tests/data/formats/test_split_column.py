"""A record keeps its place and its other columns, and a column such as `split` holds it out."""

import csv
import json
import re
from datetime import date

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation import user_files
from fedgpt2.data.sites.own_data import read_own
from fedgpt2.data.sites.own_records import read_records
from fedgpt2.data.sources import notices, open_source
from fedgpt2.errors import UnreadableTextError
from tests.data.writers import chats_in, config_of, documents_of, lines

SUFFIXES = ("jsonl", "csv", "parquet")


def saved(path, rows, **options):
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path, **options)
    elif path.suffix == ".csv":
        with path.open("w", newline="") as file:
            csv.writer(file).writerows([rows[0], *(row.values() for row in rows)])
    else:
        path.write_text(lines(rows))
    return path


def mail(sides, column="split"):
    return [{"question": f"Where is item {i}?", "answer": f"On shelf {i}.", column: s} for i, s in enumerate(sides)]


def stories(sides, words=(20, 120)):
    texts = documents_of(1, len(sides), words, odd=[])
    return [{"text": f"The item {i} {texts[i]}", "split": side} for i, side in enumerate(sides)]


def trained(source):
    pages = (source.documents(Pool.ASSIGN, page) for page in range(source.pools[Pool.ASSIGN]))
    return {int(number) for page in pages for text in page for number in re.findall(r"item (\d+)\b", text)}


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("rows", [mail, stories])
def test_marked_rows_are_held_out_and_all_others_trained_on(tmp_path, suffix, rows):
    sides = ["Test" if i % 5 == 0 else "dev" if i % 5 == 1 else "train" for i in range(300)]
    source = open_source(config_of(saved(tmp_path / f"a.{suffix}", rows(sides)), tmp_path))
    assert trained(source) == {i for i, side in enumerate(sides) if side == "train"}
    report = "\n".join(notices(source))
    assert f"held out: 120 rows of a.{suffix} (by its column split)" in report
    assert "unread" not in report


@pytest.mark.parametrize(
    ("sides", "column", "held_out"),
    [
        (["train", "test"], "split", "none"),
        (["train", "test"], "split", "off"),
        (["test", "validation"], "split", ""),
        (["train", "train"], "split", ""),
        (["quiz", "test"], "set", ""),
        (["test", "quiz"], "set", "none"),
        (["train", "test"], "topic", ""),
    ],
)
def test_marks_that_do_not_count_change_nothing(tmp_path, sides, column, held_out):
    marked, plain = saved(tmp_path / "a.csv", mail(sides * 50, column)), saved(tmp_path / "b.csv", mail("x" * 100))
    one, other = (open_source(config_of(path, tmp_path, held_out=held_out)) for path in (marked, plain))
    assert trained(one) == trained(other)


@pytest.mark.parametrize("suffix", SUFFIXES)
def test_a_key_among_the_details_of_a_row_marks_it_too(tmp_path, suffix):
    rows = mail([{"split": side, "set": "test"} for side in ["train", "test"] * 20], "extra_info")
    assert trained(open_source(config_of(saved(tmp_path / f"a.{suffix}", rows), tmp_path))) == set(range(0, 40, 2))


def test_a_named_file_takes_the_place_of_the_marks(tmp_path):
    path, other = saved(tmp_path / "a.csv", mail(["train", "test"] * 20)), tmp_path / "b.csv"
    saved(other, mail(["train"] * 50)[40:])
    assert trained(open_source(config_of(path, tmp_path, held_out=str(other)))) == set(range(40))


def test_a_vague_column_with_other_values_too_is_refused_and_the_advice_works(tmp_path):
    sides = ["train", "extra", "test"] * 20
    with pytest.raises(UnreadableTextError, match=r"the column set has 'test', but also 'extra'.*name it split"):
        open_source(config_of(saved(tmp_path / "a.csv", mail(sides, "set")), tmp_path))
    source = open_source(config_of(saved(tmp_path / "a.csv", mail(sides)), tmp_path))
    assert trained(source) == {i for i in range(60) if i % 3 != 2}


@pytest.mark.parametrize(("statistics", "is_nested"), [(True, False), (False, False), (False, True)])
def test_large_parquet_files_are_read_by_row_groups_only_without_marked_rows(
    tmp_path, monkeypatch, statistics, is_nested
):
    monkeypatch.setattr(user_files, "_MOST_CHECKED", 0)
    for name, last in (("a", "train"), ("b", "test")):
        rows = stories(["train"] * 370 + [last] * 30, words=(300, 320))
        if is_nested:
            rows = [{"text": row["text"], "meta": {"by": "Ann", "split": row["split"]}} for row in rows]
        path = saved(tmp_path / f"{name}.parquet", rows, row_group_size=20, write_statistics=statistics)
        source = open_source(config_of(path, tmp_path))
        assert (source.name == "parquet:text") == (last == "train")
    assert trained(source) == set(range(370))


@pytest.mark.parametrize("suffix", SUFFIXES)
@pytest.mark.parametrize("rows", [mail, stories])
def test_no_site_trains_on_marked_rows(tmp_path, suffix, rows):
    config = config_of(saved(tmp_path / f"a.{suffix}", rows(["train", "test"] * 40)), tmp_path)
    assert trained(read_own(config)) == set(range(0, 80, 2))
    assert [entry.is_held_out for entry in read_records(config).entries] == [False, True] * 40


def test_a_site_that_is_too_small_to_validate_leaves_marked_rows_out(tmp_path):
    config = config_of(saved(tmp_path / "a.jsonl", stories(["train", "test"] * 2, words=(3, 5))), tmp_path)
    assert trained(read_own(config)) == {0, 2}


def test_a_marked_row_decides_nothing_about_the_others_at_a_protected_site(tmp_path):
    def held_out(last):
        own = read_records(config_of(saved(tmp_path / f"{last}.csv", mail(["train"] * 200 + [last])), tmp_path))
        return {unit.records[0].content.messages[0].content for unit in own.sealed().side(held_out=True)}

    assert held_out("test") == held_out("train") | {"Where is item 200?"}


@pytest.mark.parametrize(("suffix", "place"), [("jsonl", "line 2"), ("csv", "line 3"), ("parquet", "record 2")])
@pytest.mark.parametrize("rows", [mail, stories])
def test_a_document_has_its_place_its_other_columns_and_its_side(tmp_path, suffix, place, rows):
    path = saved(tmp_path / f"a.{suffix}", [row | {"by": "Ann", "note": None} for row in rows(["train", "valid"])])
    with path.open("rb") as raw:
        file = OpenFile(path.name, raw, config_of(path, tmp_path))
        _, second = (document for batch in format_of(file).read(file) for document in batch)
    assert (second.place, second.others, second.side) == (place, {"split": "valid", "by": "Ann"}, "validation")


def test_other_columns_are_json_without_bulk(tmp_path):
    more = {"day": date(2024, 1, 5), "meta": {"n": 2.0}, "image": bytes(999), "vector": [0.5] * 99}
    (chat,) = chats_in(saved(tmp_path / "a.parquet", [mail([""])[0] | more]), tmp_path)
    assert json.dumps(chat.others) == '{"day": "2024-01-05", "meta": {"n": 2}}'


def test_one_marked_message_holds_its_conversation_out(tmp_path):
    turns = [(1, "user", "train"), (2, "user", "train"), (1, "assistant", "test"), (2, "assistant", "train")]
    rows = [{"chat_id": chat, "role": role, "content": "Hi", "split": side} for chat, role, side in turns]
    assert [chat.side for chat in chats_in(saved(tmp_path / "a.jsonl", rows), tmp_path)] == ["test", "train"]
