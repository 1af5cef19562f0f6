"""A header is found whatever its names are, a first row of data stays data, and earlier runs keep their reading."""

import csv
import io

import pytest

from fedgpt2.config import Data
from fedgpt2.data.preparation.spool import Spool
from fedgpt2.data.sources import corpus_for, divide, open_source
from tests.data.formats.test_records import documents, file_of

COUNT = 60


def question(row):
    return f"Could you tell me why parcel number {row} has not arrived at the old mill yet?"


def answer(row):
    return f"Parcel number {row} is waiting at the baker's, who will bring it tomorrow."


def label(row):
    return ("yes", "no")[row % 2]


def table(header, *columns, delimiter=","):
    text = io.StringIO()
    rows = [[column(row) for column in columns] for row in range(COUNT)]
    csv.writer(text, delimiter=delimiter).writerows([header, *rows] if header else rows)
    return text.getvalue()


@pytest.mark.parametrize("delimiter", [",", ";", "\t"])
@pytest.mark.parametrize(
    ("header", "wanted"),
    [
        (["question", "answer", "Was it helpful?"], ""),
        (["Prompt", "Response", 'Rate it from "bad" to "good", if you have the time'], ""),
        (["question", "answer", "2024"], ""),
        (["question", "answer", "Line one\nline two"], ""),
        (["Frage", "Antwort", "Hat es geholfen?"], "Frage,Antwort"),
        (["Well, what did you ask?", "And the reply?", "Good?"], "Well, what did you ask?,And the reply?"),
    ],
)
def test_conversations_are_found_below_any_names(header, wanted, delimiter):
    file = file_of(table(header, question, answer, label, delimiter=delimiter), "a.csv", column=wanted)
    read = [[message.content for message in chat.messages] for chat in documents(file)]
    assert read == [[question(row), answer(row)] for row in range(COUNT)]


def test_such_a_header_is_found_below_a_title():
    text = "# Exported: 2024-01-02\n" + table(["question", "answer", "Was it helpful?"], question, answer, label)
    chats = [each for each in documents(file_of(text, "a.csv")) if each]
    assert [chat.messages[1].content for chat in chats] == [answer(row) for row in range(COUNT)]


@pytest.mark.parametrize("other", [label, str, lambda row: f"2024/01/{row % 28 + 1} 10:00"])
def test_the_header_of_a_survey_is_no_document(other):
    file = file_of(table(["Your comment", "When, if at all?"], question, other), "a.csv")
    assert documents(file) == [question(row) for row in range(COUNT)]


@pytest.mark.parametrize("first", [[question(99), "maybe"], ["Thanks", "yes"], [question(99), "answer"]])
def test_an_unusual_first_row_stays_data(first):
    text = table([*first, "It rained."], question, lambda row: label(row) if row else first[1], lambda _: "It rained.")
    assert documents(file_of(text, "a.csv"))[0] == first[0]


@pytest.mark.parametrize("gap", ["", "\n"])
@pytest.mark.parametrize("place", [1, 2])
def test_rows_with_dates_and_a_short_row_among_them_stay_data(place, gap):
    rows = [[question(row), f"May {2000 + row}"] for row in range(COUNT)]
    rows[place] = [f"{gap}Thanks", "Soon"]
    text = "".join(f"{asked},{said}\n" for asked, said in rows)
    assert len([each for each in documents(file_of(text, "a.csv")) if each]) == COUNT


def test_numbers_still_name_the_columns_of_a_table_that_had_no_header():
    file = file_of(table(["question", "answer", "Was it helpful?"], question, answer, label), "a.csv", column="1,2")
    assert len(documents(file)) == COUNT + 1


@pytest.mark.slow
@pytest.mark.parametrize("cache", ["same", "other"])
def test_a_free_header_marks_the_manifest_and_a_peer_finds_the_same_data(tmp_path, cache):
    (tmp_path / "a.csv").write_text(table(["question", "answer", "Was it helpful?"], question, label, label))
    config = Data(source=str(tmp_path / "a.csv"), cache=str(tmp_path / "same"))
    now = divide(open_source(config), config, 32, seed=0, shuffled=True).manifest
    assert now.packed
    assert now.free_header

    later = Data(source=config.source, cache=str(tmp_path / cache))
    assert corpus_for(later, now).manifest == now


@pytest.mark.slow
def test_a_plain_header_leaves_no_mark_and_is_read_once(tmp_path, monkeypatch):
    (tmp_path / "a.csv").write_text(table(["question", "answer", "helpful"], question, answer, label))
    config = Data(source=str(tmp_path / "a.csv"), cache=str(tmp_path / "cache"))
    manifest = divide(open_source(config), config, 64, seed=0, shuffled=True).manifest

    monkeypatch.delattr(Spool, "fill")

    assert not manifest.free_header
    assert corpus_for(config, manifest).manifest == manifest
