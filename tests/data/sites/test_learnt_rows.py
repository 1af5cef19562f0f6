"""Rows that a run has learnt are recognised in any form, and other rows are not."""

import json
import random

import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.sites.learnt_rows import Lesson, count_learnt, lesson_of, note, noted
from fedgpt2.data.sources import open_source
from fedgpt2.errors import RunDirectoryError

WORDS = ["the", "a", "mill", "river", "goat", "baker", "lamp", "road", "winter", "finds", "quiet", "green", "old"]


def questions(seed, count=200):
    draw = random.Random(seed)  # noqa: S311
    return [" ".join(draw.choices(WORDS, k=7)).capitalize() + "?" for _ in range(count)]


def lines(records):
    return "".join(json.dumps(each) + "\n" for each in records)


FORMS = {
    "chats.jsonl": lambda asked: lines({"question": each, "answer": "billing"} for each in asked),
    "other answers.csv": lambda asked: "question,answer\n" + "".join(f"{each.upper()},north\n" for each in asked),
    "texts.jsonl": lambda asked: lines({"text": each} for each in asked),
    "joined.jsonl": lambda asked: lines({"text": f"Question: {each}\nAnswer: billing"} for each in asked),
    "lines.txt": lambda asked: "".join(f"{each} billing\n" for each in reversed(asked)),
}


@pytest.fixture
def write(tmp_path):
    def write(name, text):
        (tmp_path / name).write_text(text)
        return DataSource(source=str(tmp_path / name), cache=str(tmp_path / "cache"))

    return write


def learnt(data):
    return [lesson_of("run", data, open_source(data).sides())]


@pytest.mark.parametrize("earlier", FORMS)
def test_the_same_rows_are_found_in_every_form_and_others_are_not(write, earlier):
    lessons = learnt(write(f"earlier {earlier}", FORMS[earlier](questions(1))))
    for name, form in FORMS.items():
        if {earlier, name} != {"joined.jsonl", "lines.txt"}:
            assert count_learnt(write(name, form(questions(1))), lessons) >= 200, name
        assert not count_learnt(write(name, form(questions(2))), lessons), name


@pytest.mark.parametrize("name", FORMS)
def test_conversations_are_known_after_their_file_is_gone(write, tmp_path, name):
    lessons = learnt(write("gone.jsonl", FORMS["chats.jsonl"](questions(1))))
    (tmp_path / "gone.jsonl").unlink()
    assert count_learnt(write(name, FORMS[name](questions(1))), lessons) == 200


def test_rows_that_have_replaced_those_of_the_run_are_new(write):
    lessons = learnt(write("rows.jsonl", FORMS["chats.jsonl"](questions(1))))
    assert not count_learnt(write("rows.jsonl", FORMS["chats.jsonl"](questions(2))), lessons)


def test_a_few_rows_count_but_not_a_greeting_or_a_prompt_that_all_rows_have(write):
    chats = FORMS["chats.jsonl"]
    lessons = learnt(write("earlier.jsonl", chats(["Hello!", *questions(1)])))
    assert count_learnt(write("some.jsonl", chats(questions(1, 4) + questions(2, 1000))), lessons) == 4
    assert not count_learnt(write("greeting.jsonl", chats(["Hello!", *questions(2)])), lessons)

    def jokes(seed):
        return lines({"question": "Tell me a joke, please.", "answer": each} for each in questions(seed))

    lessons = learnt(write("jokes.jsonl", jokes(1)))
    assert count_learnt(write("same.jsonl", jokes(1)), lessons) == 200
    assert not count_learnt(write("others.jsonl", jokes(2)), lessons)


def test_notes_are_private_and_their_faults_are_named(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    lesson = Lesson(run_id="../run", keys=bytes(8))
    note("../run", [lesson, lesson])
    assert noted("../run") == [lesson]
    assert not noted("other")
    (file,) = tmp_path.glob("fedgpt2/learnt/*/*")
    assert not file.stat().st_mode & 0o077

    file.write_text("damaged")
    with pytest.raises(RunDirectoryError, match="damaged"):
        noted("../run")
    monkeypatch.setenv("XDG_STATE_HOME", str(file))
    note("run", [lesson])
    assert "protected run" in caplog.text
