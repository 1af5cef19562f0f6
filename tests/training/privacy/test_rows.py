"""What a site reads as a row, and that nothing but noised sums depends on any of them."""

import csv
import json

import msgspec
import pytest

from fedgpt2.config import DataSource, ValidatorConfig
from fedgpt2.data.sites.protected_rows import PIECE_BYTES, Row, read_units
from fedgpt2.data.sites.terms import prepare
from fedgpt2.errors import CorpusError
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.sites import Count, Schedule, SiteRequest, Terms
from fedgpt2.validator.sites.manifest import manifest_for
from tests.training.privacy.site import Served, adapted

PAIRS = [(f"Is {number} odd?", "yes" if number % 2 else "no") for number in range(200)]
SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0,) * 2, tied=(0.5,) * 2, batch=1.0)


def write(file, pairs):
    if file.suffix == ".csv":
        with file.open("w", newline="") as opened:
            csv.writer(opened).writerows([("question", "answer"), *pairs])
    else:
        file.write_text("".join(json.dumps({"prompt": asked, "completion": said}) + "\n" for asked, said in pairs))
    return file


def sides(source, **settings):
    return {(unit.key, unit.digest): unit.is_held_out for unit in read_units(DataSource(str(source), **settings)).all}


def read_rows(config):
    return [row for unit in read_units(config).all for row in unit.rows]


def test_a_row_is_the_same_in_any_format_place_and_company_and_counts_once(tmp_path):
    whole = sides(write(tmp_path / "a.csv", PAIRS))
    assert len(whole) == len(PAIRS)
    assert 3 < sum(whole.values()) < 20
    assert sides(write(tmp_path / "b.jsonl", [*PAIRS[::-1], *PAIRS[:50]])) == whole
    assert sides(write(tmp_path / "c.csv", PAIRS[::7])).items() <= whole.items()


def test_a_question_is_one_unit_whatever_its_answer_and_its_letter_case(tmp_path):
    file = write(tmp_path / "a.csv", [*PAIRS, *((asked.upper(), "maybe") for asked, _ in PAIRS)])
    assert [len(unit.rows) for unit in read_units(DataSource(str(file))).all] == [2] * len(PAIRS)


def test_validation_files_are_held_out_in_place_of_a_share_and_off_holds_nothing_out(tmp_path):
    (tmp_path / "data").mkdir()
    training = write(tmp_path / "data" / "train.csv", PAIRS[:150])
    validation = sides(write(tmp_path / "data" / "validation.csv", PAIRS[140:]))
    assert {key for key, is_held_out in sides(tmp_path / "data").items() if is_held_out} == validation.keys()
    assert not any(sides(training, held_out="off").values())


@pytest.mark.parametrize("word", ["word{} ", "line {}\n", "語{}"])
def test_plain_text_is_cut_into_rows_that_lose_nothing(tmp_path, word):
    text = "".join(map(word.format, range(1500))).strip()
    (tmp_path / "a.txt").write_text(text, encoding="utf-8")
    pieces = [row.content for row in read_rows(DataSource(str(tmp_path / "a.txt")))]
    assert max(len(piece.encode()) for piece in pieces) <= PIECE_BYTES
    assert "".join(sorted(pieces, key=text.index)).split() == text.split()


@pytest.mark.parametrize("gap", ["\n", " ", ""])
def test_an_edit_of_plain_text_changes_only_the_rows_near_it(tmp_path, gap):
    lines = [f"record-{number:05}-has-a-cough" for number in range(2000)]
    (tmp_path / "a.txt").write_text(gap.join(lines))
    (tmp_path / "b.txt").write_text(gap.join(lines[:3] + lines[4:]))
    before, after = sides(tmp_path / "a.txt"), sides(tmp_path / "b.txt")
    assert len(before) > 40
    assert len(before.keys() ^ after.keys()) <= 6


def test_a_conversation_is_the_same_row_as_columns_and_as_messages(tmp_path):
    roles = ("user", "assistant")
    records = [[{"role": role, "content": text} for role, text in zip(roles, pair, strict=True)] for pair in PAIRS]
    (tmp_path / "b.jsonl").write_text("".join(json.dumps({"messages": each}) + "\n" for each in records))
    assert sides(tmp_path / "b.jsonl") == sides(write(tmp_path / "a.csv", PAIRS))


def test_one_rows_label_cannot_turn_the_others_into_bad_answers(tmp_path):
    lines = [f"{asked},{said},{int(said == 'yes')}" for asked, said in PAIRS]
    (tmp_path / "a.csv").write_text("\n".join(["question,answer,label", *lines]))
    assert sides(tmp_path / "a.csv") == sides(write(tmp_path / "plain.csv", PAIRS))
    (tmp_path / "b.csv").write_text("\n".join(["question,answer,label", "Is Zoe ill?,yes,0", *lines]))
    with pytest.raises(CorpusError, match="label"):
        sides(tmp_path / "b.csv")


@pytest.mark.parametrize("text", ["ticket", "text"])
def test_a_site_does_not_spend_its_budget_on_questions_without_their_answers(tmp_path, text):
    file = tmp_path / "a.csv"
    lines = [f"{number},Tell me please: {asked},{said}" for number, (asked, said) in enumerate(PAIRS)]
    file.write_text("\n".join([f"id,{text},team", *lines]))
    with pytest.raises(CorpusError, match=f"--data.column {text},team"):
        read_rows(DataSource(source=str(file)))
    for column, kind in ((f"{text},team", Chat), (text, str)):
        assert {type(row.content) for row in read_rows(DataSource(source=str(file), column=column))} == {kind}

    file.write_text("\n".join([f"id,{text}", *(line.rpartition(",")[0] for line in lines)]))
    assert len(read_rows(DataSource(source=str(file)))) == len(PAIRS)


def examples(questions, template, tokenizer):
    chats = [Chat([Message("user", each), Message("assistant", "yes")]) for each in questions]
    run = manifest_for(ValidatorConfig(), tokenizer, template, 64)
    return [row.example for row in prepare([*map(Row, chats)], run, tokenizer)]


def test_a_row_that_crashes_the_template_does_not_change_what_others_find_in_its_process():
    crashing = trap("{{ 1 // 0 }}")
    telling = ChatTemplate("{{ raise_exception | string }}{{ strftime_now('%f') }}" + crashing.source, crashing.tokens)
    first, crashed, last = examples(["Why?", " Zoe?", "Why? "], telling, GPT2Tokenizer())
    assert crashed is None
    (alone,) = examples(["Why? "], ChatTemplate(crashing.source, crashing.tokens), GPT2Tokenizer())
    before = len(last) - len(alone)
    assert first.tokens[:before].tolist() == last.tokens[:before].tolist()


def test_a_row_lends_no_other_its_limit_of_tokens_and_one_beyond_it_costs_no_other():
    growing = {"type": "Replace", "pattern": {"String": "~"}, "content": "x" * 400}
    vanishing = {"type": "Replace", "pattern": {"String": "^"}, "content": ""}
    file = json.loads(train_bpe([], 257)) | {"normalizer": {"type": "Sequence", "normalizers": [growing, vanishing]}}
    tokenizer = CustomTokenizer(json.dumps(file).encode(), END_OF_TEXT)
    found = examples(["Why?", "Why~?", "^" * 9000, "Why~?", "Why?"], plain_template(), tokenizer)
    assert [each is not None for each in found] == [True, False, True, False, True]


def trap(action):
    """Return the plain template, which takes this `action` on a row of a chosen form: it begins with a space."""
    plain = plain_template()
    return ChatTemplate(
        "{% if messages[0].content.startswith(' ') %}" + action + "{% endif %}" + plain.source, plain.tokens
    )


TRAPS = {
    "nothing": "",
    "a rejection": "{{ raise_exception('no') }}",
    "a failure": "{{ messages[9].content.upper() }}",
    "too much text": "{{ 'x' * 10**6 }}",
    "a long row": "{{ 'x' * 1000 }}",
    "too much memory": "{{ ('x' * 10**10) | length }}",
}
ENDLESS = "{% for i in range(99999) %}{% for j in range(99999) %}{% endfor %}{% endfor %}"


@pytest.mark.parametrize(
    "action",
    [
        *(
            pytest.param(action, id=name, marks=[pytest.mark.slow] * (name != "too much text"))
            for name, action in TRAPS.items()
        ),
        pytest.param(ENDLESS, id="an endless loop", marks=pytest.mark.slow(ci=False)),
    ],
)
def test_files_that_differ_in_a_row_send_the_same_but_for_noised_numbers(bases, tmp_path, monkeypatch, action):
    model = adapted(bases["gpt2"], 0.05)
    tokenizer = CustomTokenizer(train_bpe([], 257), END_OF_TEXT)
    terms = Terms(epsilon=400.0, epochs=1.0, answers=("yes", "no"))
    requests = [
        (SiteRequest("lengths", terms=terms), 1),
        (SiteRequest("size", terms=terms), 1),
        *((SiteRequest("gradient", terms=terms, schedule=SCHEDULE), step) for step in (1, 2, 3)),
        (SiteRequest("losses", sequences=4000, terms=terms), 3),
        (SiteRequest("gradient", terms=Terms()), 1),
    ]

    def sent(name, pairs):
        monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / name / "state"))
        file = write(tmp_path / f"{name}.csv", pairs)
        with Served(file, tmp_path / name, model.shape, tokenizer, trap(action), "400") as site:
            answers = [site.ask(request, model.weights, number) for request, number in requests]
        count = msgspec.json.decode(answers.pop(1)[1], type=Count)
        noised = [answers.pop(1) for _ in range(2)]
        shapes = [(msgspec.structs.replace(message, blob=None), message.blob.length) for message, _ in noised]
        return count, shapes, answers

    count, *rest = sent("without", PAIRS[:12])
    other_count, *other_rest = sent("with", [(" Is Zoe ill?", "yes"), ("Is Max ill?", "a secret"), *PAIRS[:12]])
    assert other_rest == rest
    assert abs(other_count.rows - count.rows) <= 3
    assert min(count.rows, other_count.rows) > 8
