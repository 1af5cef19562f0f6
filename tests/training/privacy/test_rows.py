"""The rows that a site makes of a unit are clipped together, and nothing but noised numbers depends on any unit."""

import itertools
import json
from contextlib import closing

import msgspec
import pytest
import torch

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.sites.record_rows import UNIT_TOKENS, RowMaker
from fedgpt2.data.sites.sealed_set import Record
from fedgpt2.errors import Reason
from fedgpt2.model.chat.messages import Chat, Message
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT
from fedgpt2.protocol.sites import Count, Schedule, SiteRequest, Terms
from fedgpt2.training.privacy import clipping
from fedgpt2.validator.sites.manifest import manifest_for
from tests.training.privacy.home import untied
from tests.training.privacy.site import CONTEXT, Served, adapted, saved

pytestmark = pytest.mark.usefixtures("_quick_sites")

PAIRS = [(f"Is {number} odd?", "yes" if number % 2 else "no") for number in range(200)]
SCHEDULE = Schedule(steps_per_epoch=2, fresh=(1.0,) * 2, tied=(0.5,) * 2, batch=1.0)
BYTES = CustomTokenizer(train_bpe([], 257), END_OF_TEXT)
NOTES = [{"text": f"Bed {number} is ill."} for number in range(3)]
ONE = pytest.approx(1, abs=0.01)  # the norm of a unit's gradient, after the rounding of an answer to bf16


def asked(pairs):
    return [{"question": question, "answer": answer} for question, answer in pairs]


def write(file, pairs):
    return saved(file, asked(pairs))


@pytest.fixture
def first_step(bases, tmp_path, monkeypatch, seed_keys):
    """Return the answer of a new site with some records, always with the same noise, and its owner's screen."""
    model = adapted(bases["gpt2"], 0.05)
    folders = (tmp_path / str(number) for number in itertools.count())
    request = SiteRequest("gradient", terms=Terms(epsilon=400.0, epochs=1.0), schedule=untied(1))

    def first_step(records, template=None, **reading):
        (folder := next(folders)).mkdir()
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / "state"))
        seed_keys()
        file = saved(folder / "own.csv", records)
        with Served(file, folder, model.shape, BYTES, template, "400", held_out="off", **reading) as site:
            message, body = site.ask(request, model.weights)
        is_refused = isinstance(message, Reason)
        return (message, body) if is_refused else torch.frombuffer(bytearray(body), dtype=torch.float32), site.lines

    return first_step


def test_the_pieces_of_a_long_text_are_clipped_together(first_step):
    long = {"text": "The cough has not stopped. " * 40}
    assert float((first_step([long, *NOTES])[0] - first_step(NOTES)[0]).norm()) == ONE


def test_the_records_of_a_person_are_clipped_together(first_step):
    others = [each | {"patient": each["text"]} for each in NOTES]
    visits = [{"text": f"Visit {number}: the cough has not stopped.", "patient": "Zoe"} for number in range(12)]
    with_person, without = (
        first_step(records, person="patient", column="text")[0] for records in ([*visits, *others], others)
    )
    assert float((with_person - without).norm()) == ONE


def test_two_conversations_with_one_question_are_two_units(first_step):
    pairs = [*PAIRS[:2], ("Is Zoe ill?", "yes"), ("Is Zoe ill?", "no")]
    both, only_yes, only_no, neither = (
        first_step(asked(some))[0] for some in (pairs, pairs[:3], pairs[:2] + pairs[3:], pairs[:2])
    )
    assert [float((both - each).norm()) for each in (only_yes, only_no)] == [ONE, ONE]
    assert (both - only_yes - only_no + neither).norm() < 0.02


def test_an_invalid_template_is_refused_with_and_without_conversations_alike(first_step):
    invalid = ChatTemplate("{% for %}", plain_template().tokens)
    with_chats, without = (first_step(records, invalid)[0] for records in (asked(PAIRS[:3]), NOTES))
    assert isinstance(without[0], Reason)
    assert with_chats == without


@pytest.mark.parametrize("cause", ["a fault of ours", "overflow"])
def test_a_person_with_a_row_that_fails_counts_as_zero_and_the_cause_appears_at_home(first_step, monkeypatch, cause):
    compute = clipping.row_gradients
    (mark,) = BYTES.encode("~")

    def failing(model, batch, *given, **options):
        is_marked = torch.from_numpy((batch.tokens == mark).sum(1) > 5)
        if is_marked.any() and cause != "overflow":
            raise TypeError(cause)
        gradients = compute(model, batch, *given, **options)
        gradients[0][is_marked] = torch.inf
        return gradients

    monkeypatch.setattr(clipping, "row_gradients", failing)
    others = [each | {"patient": each["text"]} for each in NOTES]
    visits = [{"text": text, "patient": "Zoe"} for text in ("Bed 7 is ill.", "Bed ~~~~~~ ill.")]
    (with_person, lines), (without, other_lines) = (
        first_step(records, person="patient", column="text") for records in ([*visits, *others], others)
    )
    assert torch.equal(with_person, without)
    assert [sum(cause in line for line in each) for each in (lines, other_lines)] == [1, 0]


def fitted(contents, template=None, tokenizer=BYTES, *, together=False, seq_len=CONTEXT):
    """Return the rows of each of the `contents`, as the records of one unit or of one each."""
    run = manifest_for(ValidatorConfig(), tokenizer, template or plain_template(), seq_len)
    records = [Record(each) for each in contents]
    with closing(RowMaker(run, tokenizer, Terms(), seq_len=run.seq_len, vocab_size=tokenizer.size)) as maker:
        units = [records] if together else [[each] for each in records]
        return [each.rows for unit in units for each in maker.of_unit(unit)]


@pytest.mark.parametrize(("records", "length"), [(1, 200_000), (3, 3000), (400, 40)])
def test_a_run_reads_a_unit_up_to_the_stated_number_of_tokens(records, length):
    found = fitted(["x" * length] * records, together=True)
    assert UNIT_TOKENS - CONTEXT <= sum(len(row) - 1 for rows in found for row in rows) <= UNIT_TOKENS
    assert max(len(row) - 1 for rows in found for row in rows) <= CONTEXT


def test_the_pieces_of_a_text_within_that_number_lose_nothing():
    text = "".join(f"word{number} " for number in range(500))
    (rows,) = fitted([text], together=True)
    learnt = [token for row in rows for token in row.tokens[1:][row.learnt[1:]].tolist()]
    assert text[1:].encode() in BYTES.decode(learnt)


def examples(questions, template, tokenizer):
    chats = [Chat([Message("user", each), Message("assistant", "yes")]) for each in questions]
    return [rows[0] if rows else None for rows in fitted(chats, template, tokenizer, seq_len=UNIT_TOKENS)]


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
        with Served(file, tmp_path / name, model.shape, BYTES, trap(action), "400") as site:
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
