"""A budget belongs to what people wrote, however it is read, and whichever release has kept the account."""

import json
import math
import sqlite3
from contextlib import closing
from dataclasses import replace
from functools import partial

import blake3
import numpy as np
import pytest

from fedgpt2.miner.site.privacy_account import Account
from tests.training.privacy.test_persons import units_of

NOTES = [
    {"case": f"C{number}", "note": f"Bed {number} feels ill today.", "diagnosis": f"d{number % 2}", "share": "15%"}
    for number in range(6)
]
PATIENTS = [each | {"case": f"P{number // 3}"} for number, each in enumerate(NOTES)]
ASKED = {"column": "note,diagnosis"}
BY_PERSON = ASKED | {"person": "case"}


@pytest.fixture
def spend(tmp_path):
    """Return what the units of some records have spent, and then let each spend `cost` in a new run."""
    runs = iter(range(100))

    def spend(records, cost=0.0, suffix="csv", **settings):
        units = units_of(tmp_path / f"rows.{suffix}", records, **settings)
        with closing(Account(tmp_path / "account.sqlite", math.inf, units)) as account:
            spent = sorted(account.spent(units).values())
            account.charge(f"run {next(runs)}", [(unit, cost) for unit in units])
        return pytest.approx(spent)

    return spend


def as_messages(record, **further):
    turns = [("system", "Be brief."), ("user", f"  {record['note'].upper()}"), ("assistant", "another answer")]
    return {"messages": [{"role": role, "content": text, **further} for role, text in turns]}


@pytest.mark.parametrize(
    ("records", "settings"),
    [
        (NOTES, {"column": "note,share"}),
        (NOTES, {"column": "note"}),
        (NOTES, {"column": "case,note,diagnosis"}),
        (NOTES, {"column": "case,note"}),
        (NOTES, BY_PERSON),
        ([each | {"diagnosis": "edited", "seen": "yes"} for each in NOTES], ASKED),
        ([as_messages(each, name="Ann") for each in NOTES], {"suffix": "jsonl"}),
    ],
)
def test_rows_keep_what_they_have_spent_under_another_reading(spend, records, settings):
    spend(NOTES, 1.0, **ASKED)
    assert spend(records, 0.5, **settings) == [1.0] * 6
    assert spend(NOTES, **ASKED) == [1.5] * 6
    assert spend([each | {"note": f"New: {each['note']}"} for each in NOTES], **ASKED) == [0.0] * 6


def test_a_person_whose_k_rows_have_each_spent_mu_has_spent_k_times_mu(spend):
    spend(PATIENTS, 0.25, **ASKED)
    assert spend(PATIENTS, 1.0, **BY_PERSON) == [(3 * 0.5) ** 2] * 2
    assert spend(PATIENTS, **BY_PERSON) == [(3 * 0.5) ** 2 + 1] * 2
    assert spend(PATIENTS, **ASKED) == [1.25] * 6


def test_a_person_keeps_what_they_have_spent_with_new_rows_or_a_new_id(spend):
    spend(PATIENTS, 1.0, **BY_PERSON)
    assert spend([each | {"note": f"New: {each['note']}"} for each in PATIENTS], **BY_PERSON) == [1.0] * 2
    assert spend([each | {"case": f"new {each['case']}"} for each in PATIENTS], **BY_PERSON) == [1.0] * 2
    assert spend([each | {"case": "one family"} for each in PATIENTS], **BY_PERSON) == [4.0]


def test_persons_who_have_written_the_same_text_each_pay_once(spend):
    records = NOTES + [each | {"note": "Thank you."} for each in NOTES]
    spend(records, 1.0, **BY_PERSON)
    assert spend(records, 1.0, **BY_PERSON) == [1.0] * 6
    assert spend([each | {"case": f"new {each['case']}"} for each in records], **BY_PERSON) == [2.0] * 6


def test_a_stock_phrase_of_an_earlier_person_costs_new_ones_nothing(spend):
    thanks = [each | {"note": "Thank you."} for each in NOTES]
    spend(NOTES[:1] + thanks[:1], 1.0, **BY_PERSON)
    assert spend(NOTES[1:] + thanks[1:], **BY_PERSON) == [0.0] * 5


def test_a_stock_phrase_costs_new_persons_nothing_after_they_have_been_counted(spend):
    thanks = [each | {"note": "Thank you."} for each in NOTES]
    spend(NOTES[:1] + thanks[:1], 1.0, **BY_PERSON)
    spend(NOTES[1:] + thanks[1:], 0.01, **BY_PERSON)
    assert spend(NOTES[1:] + thanks[1:], **BY_PERSON) == [0.01] * 5


def turns(bed, count):
    roles = ("user", "assistant")
    return [{"role": role, "content": f"{role} {turn} of bed {bed}"} for turn in range(count) for role in roles]


def chats(count, beds=range(4), first=()):
    return [{"messages": [*first, *turns(bed, count)]} for bed in beds]


def test_a_conversation_keeps_what_it_has_spent_when_it_goes_on(spend):
    spend(chats(3), 1.0, suffix="jsonl")
    assert spend(chats(4), suffix="jsonl") == [1.0] * 4


def asking(*questions, **further):
    turns = [turn for each in questions for turn in (("user", each), ("assistant", "Yes."))]
    return {"messages": [{"role": role, "content": text} for role, text in turns], **further}


@pytest.mark.parametrize("person", ["none", "patient"])
@pytest.mark.parametrize("seed", range(4))
def test_no_unit_adds_to_what_another_has_spent_in_the_same_run(spend, seed, person):
    draw = np.random.default_rng(seed)
    phrases = ["Hello", "I need a repeat prescription", "Thanks"]
    records = [asking(*draw.choice(phrases, draw.integers(1, 5)), patient=f"P{number % 40}") for number in range(60)]
    units = len(spend(records, 1.0, suffix="jsonl", person=person).expected)
    assert spend(records, suffix="jsonl", person=person) == [1.0] * units


@pytest.mark.parametrize(("first", "last", "more"), [(1, 7, []), (3, 6, ["Thanks"])])
def test_a_part_of_a_conversation_keeps_what_it_has_spent_when_it_goes_on(spend, first, last, more):
    questions = [f"What about day {day}?" for day in range(7)]
    spend([asking(*questions[:6])], 1.0, suffix="jsonl")
    assert spend([asking(*questions[first:last], *more)], suffix="jsonl") == [1.0]


def test_a_conversation_of_a_person_keeps_what_it_has_spent_when_it_goes_on_as_a_row(spend):
    questions = ["I have had a cough for weeks.", "My test was positive."]
    spend([asking(*questions, patient="A")], 1.0, suffix="jsonl", person="patient")
    assert spend([asking(*questions, "Thanks")], suffix="jsonl") == [1.0]


def test_a_returning_person_does_not_pay_for_a_strangers_phrase(spend):
    earlier = [asking("My knee has hurt for many weeks.", patient="A"), asking("Thank you.", patient="B")]
    spend(earlier, 1.0, suffix="jsonl", person="patient")
    later = [earlier[0], asking("Thank you.", patient="A"), asking("Now it is my elbow.", patient="A")]
    assert spend(later, suffix="jsonl", person="patient") == [1.0]
    merged = [each | {"patient": "A"} for each in earlier]
    assert spend(merged, suffix="jsonl", person="patient") == [4.0]


def test_a_count_under_another_reading_does_not_hide_what_the_steps_have_cost(tmp_path):
    rows = units_of(tmp_path / "rows.csv", PATIENTS, **ASKED)
    persons = units_of(tmp_path / "rows.csv", PATIENTS, **BY_PERSON)
    with closing(Account(tmp_path / "account.sqlite", math.inf, rows)) as account:
        record = account.record(tmp_path, "run", "terms")
        record.pay_for_count(rows, {unit.key for unit in rows}, 1.0, 0.01)
        record.pay(b"schedule", persons, {unit.key for unit in persons}, 1.0, 1.0)
        assert list(account.spent(rows).values()) == pytest.approx([1.01] * 6)
        assert list(account.spent(persons).values()) == pytest.approx([1 + (3 * 0.1) ** 2] * 2)


def test_a_person_whom_a_count_leaves_out_does_not_pay_for_others_with_the_same_phrase(tmp_path):
    records = [asking("Cough", patient=name) for name in "AB"]
    counted, left_out = units = units_of(tmp_path / "rows.jsonl", records, person="patient")
    with closing(Account(tmp_path / "account.sqlite", math.inf, units)) as account:
        account.record(tmp_path, "run", "terms").pay_for_count(units, {counted.key}, 1.0, 0.01)
        assert account.spent(units) == pytest.approx({counted.key: 0.01, left_out.key: 0.0})


def test_a_held_out_person_has_spent_nothing_though_others_have_trained_on_the_same_phrases(tmp_path):
    phrases = {"A": ["Cough"], "B": ["Fever"], "C": ["Cough", "Fever"]}
    records = [asking(phrase, patient=name) for name, said in phrases.items() for phrase in said]
    read = units_of(tmp_path / "rows.jsonl", records, person="patient")
    units = [replace(unit, is_held_out=len(unit.rows) == 2) for unit in read]
    with closing(Account(tmp_path / "account.sqlite", math.inf, units)) as account:
        account.record(tmp_path, "run", "terms").pay(b"schedule", units, {unit.key for unit in units}, 1.0, 1.0)
        assert account.spent(units) == {unit.key: 0.0 if unit.is_held_out else 1.0 for unit in units}


def test_the_exchanges_of_a_conversation_have_spent_with_it_and_it_with_them(spend):
    pairs = [{"messages": each["messages"][at : at + 2]} for each in chats(2) for at in (0, 2)]
    spend(chats(2), 1.0, suffix="jsonl")
    assert spend(pairs, 0.25, suffix="jsonl") == [1.0] * 8
    assert spend(chats(2), suffix="jsonl") == [1.0 + (2 * 0.5) ** 2] * 4


def test_a_table_of_messages_keeps_what_it_has_spent_as_plain_text(spend):
    table = [{"conversation_id": bed, **message} for bed in range(4) for message in turns(bed, 2)]
    spend(table, 1.0)
    assert spend(table, column="content", person="none") == [1.0] * 16


def test_a_greeting_of_an_earlier_row_costs_new_conversations_nothing(spend):
    hello = [{"role": "user", "content": "Hello!"}, {"role": "assistant", "content": "Hi."}]
    spend([{"messages": hello}, *chats(1, [9], hello)], 1.0, suffix="jsonl")
    assert spend(chats(1, first=hello), suffix="jsonl") == [0.0] * 4


def test_a_long_instruction_of_an_earlier_conversation_costs_new_ones_nothing(spend):
    task = [{"role": "user", "content": "Name the team for my next ticket."}, {"role": "assistant", "content": "Yes."}]
    spend(chats(1, [9], task), 1.0, suffix="jsonl")
    assert spend(chats(1, first=task), suffix="jsonl") == [0.0] * 4


@pytest.mark.parametrize("is_text_first", [True, False])
def test_a_long_note_keeps_what_it_has_spent_between_plain_text_and_a_question(spend, is_text_first):
    note = " ".join(f"word{number}" for number in range(200))
    as_text = partial(spend, [{"text": note}], column="text")
    as_question = partial(spend, [{"note": note, "diagnosis": "flu"}], **ASKED)
    first, second = (as_text, as_question) if is_text_first else (as_question, as_text)
    first(1.0)
    assert min(second().expected) >= 1.0


def test_a_new_piece_of_a_long_record_has_spent_no_more_than_another(tmp_path):
    long = [NOTES[0] | {"note": "\n".join(letter * 900 for letter in "abc")}]
    held_out, *trained = units_of(tmp_path / "a.csv", long, column="note")
    with closing(Account(tmp_path / "account.sqlite", math.inf, ())) as account:
        account.charge("a run", [(unit, 1.0) for unit in trained])
        assert account.spent([held_out]) == {held_out.key: 1.0}


def test_an_account_of_0_8_knows_a_question_that_had_a_further_column(spend, tmp_path):
    pairs = [(f"{each['case']}\n\n{each['note']}", each["diagnosis"]) for each in NOTES]
    write_account_of_0_8(tmp_path / "account.sqlite", pairs, 0.25)
    assert spend(NOTES, **ASKED) == [0.25] * 6


def test_a_long_text_that_was_several_rows_has_spent_what_they_have_together(spend):
    long = [NOTES[0] | {"note": "\n".join(letter * 900 for letter in "abc")}]
    assert spend(long, 1.0, column="note") == [0.0] * 3
    assert spend(long, column="note") == [1.0] * 3
    assert spend(long, **ASKED) == [9.0]


def write_account_of_0_8(file, pairs, cost):
    def key(question, answer):
        turns = [("user", question, 2), ("assistant", answer, 1)]
        messages = [{"role": role, "content": text, "further": {}, "use": use} for role, text, use in turns]
        chat = {"messages": messages, "tools": [], "variables": {}, "place": ""}
        return blake3.blake3(json.dumps(chat, sort_keys=True).encode()).digest(16)

    with closing(sqlite3.connect(file)) as db, db:
        db.execute("CREATE TABLE spent (row BLOB PRIMARY KEY, cost REAL NOT NULL) WITHOUT ROWID")
        db.executemany("INSERT INTO spent VALUES (?, ?)", [(key(*pair), cost) for pair in pairs])


@pytest.mark.parametrize("answer", ["d{}", "15%", "0.15", "{}"], ids=["same", "column", "bare cell", "class number"])
def test_an_account_of_0_8_carries_over_to_rows_and_persons(spend, tmp_path, answer):
    pairs = [(each["note"], answer.format(number % 2)) for number, each in enumerate(PATIENTS)]
    write_account_of_0_8(tmp_path / "account.sqlite", pairs, 0.25)
    assert spend(PATIENTS, **BY_PERSON) == [(3 * 0.5) ** 2] * 2
    assert spend([{"note": each["note"], "diagnosis": "edited"} for each in PATIENTS], **ASKED) == [0.25] * 6
