"""A protected site reads each record by itself, and its owner names the unit."""

import json
import re
from pathlib import Path

import openpyxl
import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.sites.own_records import UnitNotNamedError, read_records
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.chat.template import plain_template
from tests.data.books import book_of
from tests.data.formats.record_files import written
from tests.data.sites.drawn_files import LAYOUTS
from tests.data.writers import config_of, documents_of, lines, save, token_file

FORMS = ("jsonl", "json.csv", "parquet")
EXAMPLES = Path(__file__).parents[3] / "examples" / "sites"
NOTE = "The patient feels better on day {}."


@pytest.fixture
def read(tmp_path):
    return lambda path, **settings: read_records(DataSource(str(path), cache=str(tmp_path / ".cache"), **settings))


def contents(own):
    return [entry.record.content for entry in own.entries]


def said(chat):
    return [(message.role, message.content, message.further) for message in chat.messages]


def chats_in(path, cache, **settings):
    files = Files.of(config_of(path, cache, **settings), lambda _share: None)
    return read_chats(files.by(Rules(template=plain_template())))


def exchange(number, **more):
    return [{"role": role, "content": f"{role} {number}", **more} for role in ("user", "assistant")]


def notes(**columns):
    return [{"text": NOTE.format(n)} | {name: make(n) for name, make in columns.items()} for n in range(6)]


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("layout", [name for name in LAYOUTS if "text" not in name and name != "rows without ids"])
def test_the_conversations_are_those_that_train_reads(tmp_path, read, layout, form):
    make, flags = LAYOUTS[layout]
    texts = iter(documents_of(1, 200, (4, 9)))
    path = written(tmp_path, [row for number in range(12) for row in make(texts.__next__, number)], form)
    own = read(path, person="none", **flags)
    assert [*map(said, contents(own))] == [*map(said, chats_in(path, tmp_path, **flags))]
    assert own.noun == ("conversation" if layout in ("rows", "replies") else "record")


@pytest.mark.parametrize("name", ["depot.jsonl", "office.csv", "test.csv"])
def test_the_examples_need_no_flag(tmp_path, read, name):
    assert [*map(said, contents(read(EXAMPLES / name)))] == [*map(said, chats_in(EXAMPLES / name, tmp_path))]


def test_a_title_empty_rows_and_short_cells_need_no_flag(tmp_path, read):
    own = read(save(tmp_path / "a.csv", "Support,May 2027\n\nquestion,answer\nWhy?,So.\n,\n\n1,\nHow?,0\n"))
    assert [[each.content for each in chat.messages] for chat in contents(own)] == [
        ["Why?", "So."],
        ["1", ""],
        ["How?", "0"],
    ]
    assert [entry.record.place for entry in own.entries] == ["line 4", "line 7", "line 8"]


def test_a_record_that_the_others_make_a_conversation_is_refused_and_the_flag_helps(tmp_path, read):
    path = written(tmp_path, [{"question": "Why?", "answer": "So."}, {"question": "And how is that done?"}])
    with pytest.raises(CorpusError, match=r"line 2 is read otherwise by itself.*--data\.column"):
        read(path)
    assert len(read(path, column="question,answer").entries) == 2
    assert len(read(path, question="{question}", answer="{answer}").entries) == 2


def test_only_a_record_with_a_column_of_reasoning_has_one(tmp_path, read):
    rows = [{"question": "Why?", "reasoning": "Well.", "answer": "So."}, {"question": "How?", "answer": "Thus."}]
    assert [each.record.has_reasoning_column for each in read(written(tmp_path, rows)).entries] == [True, False]


@pytest.mark.parametrize(
    ("name", "content", "cause", "flags"),
    [
        ("a.csv", f"note\n{NOTE}\n", "which row is the header; confirm it with --data.column note", {"column": "note"}),
        ("a.csv", f"{NOTE}\n{NOTE}\n", "add a first row with the names", None),
        ("a.csv", 'question,answer\nA 5" nail?,Yes.\n', "line 2 has a quote without its pair", None),
        ("a.tsv", 'text\n"Open\nA record between.\nNot "closed" here\n', "line 2 has a quote without its pair", None),
        ("a.txt", "question,answer\nWhy?,So.\nHow?,Thus.\n", "looks like CSV.*--data.format csv", {"format": "csv"}),
        ("a.json", lines([exchange(1), exchange(2)]), "no list or table beside.*format jsonl", {"format": "jsonl"}),
        ("a.jsonl", json.dumps(notes(), indent=1), "line 1 is not JSON.*--data.format json", {"format": "json"}),
        ("a.json", json.dumps({"a": {"text": NOTE}, "b": {"text": NOTE}}), "where the records of this JSON", None),
        ("a.bin", token_file(documents_of(1, 5)), "reads no tokens", None),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 9 else "",
)
def test_no_record_decides_where_the_others_begin(tmp_path, read, name, content, cause, flags):
    path = save(tmp_path / name, content)
    with pytest.raises(CorpusError, match=cause):
        read(path)
    assert flags is None or read(path, **flags).entries


def test_a_record_that_looks_like_a_header_makes_no_titles_of_those_above(tmp_path, read):
    path = save(tmp_path / "a.csv", f"id,body\n1,{NOTE}\nquestion,answer\n2,{NOTE}\n")
    with pytest.raises(CorpusError, match="which row is the header"):
        read(path, person="none")
    assert len(read(path, person="none", column="body").entries) == 3


def test_only_the_header_tells_whether_spaces_follow_the_delimiter(tmp_path, read):
    rows = "question,answer\nWhy?, So.\n"
    one, other = (read(save(tmp_path / "a.csv", rows + last)) for last in ("", "How?, answer me\n"))
    assert contents(one) == contents(other)[:1]


def test_the_questions_of_one_article_are_not_protected_apart(tmp_path, read):
    asked = [{"question": f"Who is {n}?", "answers": [{"text": f"Orla {n}"}]} for n in range(2)]
    path = written(tmp_path, [{"title": "Depots", "paragraphs": [{"context": NOTE, "qas": asked}]}])
    flags = {"question": "{context} {question}", "answer": "{answers[0].text}"}
    with pytest.raises(CorpusError, match="line 1 holds several records"):
        read(path, person="none", **flags)
    assert len(read(path, person="title", **flags).sealed().units) == 1


def test_only_the_column_of_a_unit_may_have_merged_cells(tmp_path, read):
    book = book_of(Data=[["patient", "question", "answer"], ["P1", "Why?", "So."], [None, "How?", "Thus."]])
    book["Data"].merge_cells("A2:A3")
    book.save(path := tmp_path / "a.xlsx")
    assert [entry.person for entry in read(path, person="patient").entries] == ["p1", "p1"]
    book["Data"].merge_cells("C2:C3")
    book.save(path)
    with pytest.raises(CorpusError, match="the cell C3 is merged"):
        read(path, person="patient")


def test_a_sheet_is_left_out_only_by_its_name(tmp_path, read):
    book_of(Data=[["text"], [NOTE]], More=[["remark"], [NOTE]]).save(path := tmp_path / "a.xlsx")
    with pytest.raises(CorpusError, match=r"does not choose sheets by their rows.*--data\.sheet Data"):
        read(path)
    assert len(read(path, sheet="Data").entries) == 1


def test_a_sheet_that_one_more_would_leave_out_needs_its_flag(tmp_path, read):
    book_of(Notes=[["text"], [NOTE]]).save(path := tmp_path / "a.xlsx")
    with pytest.raises(CorpusError, match=r"--data\.sheet Notes"):
        read(path)
    assert len(read(path, sheet="Notes").entries) == 1


def test_no_record_replaces_another_by_its_key(tmp_path, read):
    with pytest.raises(CorpusError, match="key twice"):
        read(save(tmp_path / "a.json", '{"0": {"text": "One."}, "1": {"text": "Two."}, "0": {"text": "Three."}}'))


def test_no_file_decides_which_folder_is_held_out(tmp_path, read, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("notes/a.txt", "notes/val/b.txt", "val/c.txt"):
        save(tmp_path / name, f"The note {name}.")
    with pytest.raises(UsageError, match="whole path"):
        read("notes", held_out="val")
    assert sum(entry.is_held_out for entry in read("notes", held_out=str(tmp_path / "notes" / "val")).entries) == 1


def test_no_sheet_decides_the_side_of_another(tmp_path, read):
    book = openpyxl.Workbook()
    book.active.title = "test"
    for row in (["question", "answer"], ["Is Ada ill?", "no"]):
        book.active.append(row)
    book.save(tmp_path / "a.xlsx")
    with pytest.raises(UsageError, match=r"--data\.held_out none"):
        read(tmp_path / "a.xlsx")
    assert not read(tmp_path / "a.xlsx", held_out="none").entries[0].is_held_out


@pytest.mark.parametrize("ids", [("aB3x", "Ab3X"), ("007", "7"), ("Jos\u00e9", "Jose\u0301"), ("P1", "P\u200b1")])
def test_ids_that_may_be_one_person_or_two_are_refused(tmp_path, read, ids):
    with pytest.raises(CorpusError, match="spell both alike"):
        read(written(tmp_path, [{"who": each, "text": f"A note on {each}."} for each in ids], "jsonl"), person="who")


def test_no_file_decides_the_side_of_another(tmp_path, read):
    save(tmp_path / "data" / "test" / "a.txt", "One.")
    with pytest.raises(UsageError, match=r"--data\.held_out none"):
        read(tmp_path / "data")
    assert read(tmp_path / "data", held_out="none").entries
    save(tmp_path / "data" / "b.txt", "Two.")
    assert [entry.is_held_out for entry in read(tmp_path / "data").entries] == [False, True]


@pytest.mark.parametrize(
    "rows",
    [
        [*exchange(1), *exchange(2)],
        [*exchange(1, chat_id=1), *exchange(2, chat_id=None)],
        [*exchange(1, chat_id=1)[:1], *exchange(2, chat_id=2), {"role": "user", "content": "Late."}],
    ],
)
@pytest.mark.parametrize("form", FORMS)
def test_each_message_needs_the_id_of_its_conversation(tmp_path, read, rows, form):
    with pytest.raises(CorpusError, match=r"\bid\b"):
        read(written(tmp_path, rows, form))


@pytest.mark.parametrize("links", [[("c", "gone"), ("d", "c")], [("b", None), ("d", "b")], [("c", None), ("d", "a")]])
def test_no_message_joins_or_divides_other_conversations(tmp_path, read, links):
    pairs = zip([("a", None), ("b", "a"), *links], [*exchange(1), *exchange(2)], strict=True)
    with pytest.raises(CorpusError, match=r"protected site|no first message"):
        read(written(tmp_path, [{"id": own, "parent_id": parent} | row for (own, parent), row in pairs]))


def test_the_id_of_a_conversation_may_be_that_of_its_person(tmp_path, read):
    path = written(tmp_path, [*exchange(1, chat_id=1), *exchange(2, chat_id=2)])
    own = read(path, person="chat_id")
    assert (read(path).noun, own.noun, [each.person for each in own.entries]) == ("conversation", "person", ["1", "2"])


@pytest.mark.parametrize(
    ("record", "wanted"),
    [
        ("", {"a.txt": "One<|endoftext|>two\nthree\n \nfour"}),
        ("line", {"line 2": "One<|endoftext|>two", "line 3": "three", "line 5": "four"}),
        ("paragraph", {"line 2": "One<|endoftext|>two\nthree", "line 5": "four"}),
    ],
)
def test_a_text_file_is_one_record_unless_its_owner_says_otherwise(tmp_path, read, record, wanted):
    own = read(save(tmp_path / "a.txt", "\nOne<|endoftext|>two\nthree\n \nfour\n", "\r\n"), record=record)
    assert {entry.record.place: entry.record.content for entry in own.entries} == wanted
    assert own.noun == (record or "file")


def test_no_text_is_cut(tmp_path, read):
    book = "\n\n".join(documents_of(1, odd=["<|endoftext|>"]))
    assert contents(read(f"text:{save(tmp_path / 'a.txt', book)}")) == [book]
    assert contents(read(written(tmp_path, [{"text": book}]))) == [book]


def test_a_place_names_its_file_if_there_are_several(tmp_path, read):
    save(tmp_path / "data" / "a.txt", "One.")
    save(tmp_path / "data" / "b.txt", "Two.")
    places = [entry.record.place for entry in read(tmp_path / "data", record="line").entries]
    assert places == ["line 1 of a.txt", "line 1 of b.txt"]

    written(tmp_path / "data", notes()[:1])
    with pytest.raises(CorpusError, match="one kind of unit"):
        read(tmp_path / "data", record="line")


@pytest.mark.parametrize(
    ("name", "content", "flags", "cause"),
    [
        ("a.csv", "text\nOne.\n", {"record": "line"}, "has no text file"),
        ("a.txt", "One.\n", {"person": "patient"}, "is plain text, which has no columns"),
        ("a.csv", "text\nOne.\n", {"format": "text"}, "does not read a table as plain text"),
        ("a.txt", "".join(f"P{n},{NOTE}\n" for n in range(5)), {"record": "line"}, "looks like CSV"),
    ],
)
def test_the_flags_must_suit_the_files(tmp_path, read, name, content, flags, cause):
    with pytest.raises((CorpusError, UsageError), match=cause):
        read(save(tmp_path / name, content), **flags)


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("rows", "flags", "column"),
    [
        (notes(age=lambda n: n), {"column": "text"}, "age"),
        (notes(seen=lambda n: "yes" if n == 5 else None), {"column": "text"}, "seen"),
        (
            notes(meta=lambda n: {"ask": "Why?", "user": n}),
            {"question": "{meta.ask}", "answer": "{text}"},
            "meta.user",
        ),
        (notes(meta=lambda n: {"split": "train", "user": n}), {"column": "text"}, "meta.user"),
        ([{"messages": exchange(n, user_id=n)} for n in range(6)], {}, "messages.user_id"),
        ([row for n in range(6) for row in exchange(n, chat_id=n, client=n)], {}, "client"),
    ],
)
def test_any_value_that_is_not_read_needs_a_named_unit(tmp_path, read, rows, flags, column, form):
    path = written(tmp_path, rows, form)
    with pytest.raises(UnitNotNamedError) as caught:
        read(path, **flags)
    assert caught.value.columns == [column]
    assert re.findall(r"--data\.person (\w+)", str(caught.value)) == ["COLUMN", "none"]
    assert len(read(path, person="none", **flags).sealed().units) == 6
    assert column == "seen" or len(read(path, person=column, **flags).sealed().units) == 6


def test_a_hidden_column_and_a_cell_beside_the_table_need_a_named_unit(tmp_path, read):
    book = book_of(Data=[["patient", "text"], ["P1", NOTE], ["P2", NOTE, None, "Ann"]])
    book["Data"].column_dimensions["A"].hidden = True
    book.save(path := tmp_path / "a.xlsx")
    with pytest.raises(UnitNotNamedError, match=r"\(patient, column D\)"):
        read(path)
    with pytest.raises(CorpusError, match="is hidden, but names persons; unhide it"):
        read(path, person="patient")
    assert len(read(path, person="none").entries) == 2


def test_the_keys_beside_an_exported_conversation_may_name_its_person(tmp_path, read):
    turns = [{"sender": "human", "text": "Why?"}, {"sender": "assistant", "text": "So."}]
    path = written(tmp_path, [{"uuid": "c1", "account": {"uuid": "A"}, "chat_messages": turns}])
    with pytest.raises(UnitNotNamedError, match=r"account\.uuid"):
        read(path)
    assert read(path, person="account.uuid").entries[0].person == "a"


def test_the_key_beside_a_list_of_records_may_name_their_person(tmp_path, read):
    for patient in "ab":
        visits = [{"text": f"Visit {number} of {patient}."} for number in range(4)]
        save(tmp_path / "data" / f"{patient}.json", json.dumps({"patient": patient, "visits": visits}))
    assert [len(unit.records) for unit in read(tmp_path / "data", person="patient").sealed().units] == [4, 4]


@pytest.mark.parametrize("form", FORMS)
def test_a_column_of_sides_and_an_empty_one_count_as_read(tmp_path, read, form):
    rows = notes(split=lambda n: ("train", "test")[n % 2], remark=lambda _: None)
    assert [entry.is_held_out for entry in read(written(tmp_path, rows, form)).entries] == [False, True] * 3


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("column", ["patient", "user", "answer", "content"])
def test_the_column_of_persons_is_never_detected_as_a_text(tmp_path, read, column, form):
    rows = [{column: f"Doctor Ann Smith of ward number {n % 2}", "note": NOTE.format(n)} for n in range(6)]
    own = read(written(tmp_path, rows, form), person=column)
    assert contents(own) == [row["note"] for row in rows]
    assert len(own.sealed().units) == 2


@pytest.mark.parametrize("ids", [["7", 7, 7.0], [" Ann  Lee", "Ann Lee"], [{"a": 1, "b": 2}, {"b": 2.0, "a": 1}]])
def test_an_id_has_one_spelling_and_its_column_may_be_read(tmp_path, read, ids):
    path = written(tmp_path, [{"text": NOTE.format(n), "who": each} for n, each in enumerate([*ids, "other"])])
    assert len(read(path, person="who").sealed().units) == 2
    assert len(read(path, person="who", column="text,who").sealed().units) == 2
