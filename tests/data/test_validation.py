"""What is held out of a user's files, and which of it the validation loss is measured on."""

import json
import random
from dataclasses import replace

import pytest

from fedgpt2.config import Data
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import corpus_for, open_corpus, open_source, split_notice
from fedgpt2.errors import UnreadableTextError, UsageError
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from tests.data.packing.test_packed_pages import PAIRS, expected, record, settings, unpacked
from tests.data.writers import lines, save

HELD_OUT = [Pool.REPORT, Pool.SCORE]
HEROES = ("mill", "river", "goat", "baker", "lamp")


def book(hero, words=5000):
    rng = random.Random(hero)  # noqa: S311
    return " ".join(f"{hero} {rng.randrange(1000)}" for _ in range(words // 2))


def measured(corpus, count=16):
    return corpus.tokenizer.decode(corpus.validation(count).tokens.ravel().tolist()).decode()


def answers(corpus, pools):
    return {answer for _, learnt in unpacked(corpus, pools) for answer in learnt.split("<|endoftext|>") if answer}


@pytest.mark.slow
@pytest.mark.parametrize("chats", [0, 20])
def test_each_book_and_a_rare_kind_are_validated(tmp_path, chats):
    config = settings(tmp_path, PAIRS[:chats], seq_len=32) if chats else Data(str(tmp_path / "data"), seq_len=32)
    for hero in HEROES:
        save(tmp_path / "data" / f"{hero}.txt", book(hero))
    corpus = open_corpus(config, 1024, 1)
    text = measured(corpus, 32)
    assert all(hero in text for hero in HEROES)
    assert ("User:" in measured(corpus, 2)) == bool(chats)
    assert measured(corpus_for(replace(config, cache=str(tmp_path / "peer")), corpus.manifest), 32) == text


def test_ordinary_conversations_are_split_by_their_questions_and_few_are_validated_whole(tmp_path):
    config = settings(tmp_path, [["Hi", "Hello", *pair] for pair in PAIRS])
    corpus = open_corpus(config, 1024, 1)
    held_out = corpus.source.header.account.held_out
    assert 2 <= held_out <= 10
    assert measured(corpus, corpus.validation_size(1)).count("What follows") == held_out


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_no_held_out_answer_is_learnt_in_another_record(tmp_path, seed):
    dialogues = [[f"{seed} {number} {turn}" for turn in range(6)] for number in range(15)]
    prefixes = [turns[:length] for turns in dialogues for length in (2, 4, 6)]
    systems = [{"system": system, **record(pair)} for pair in PAIRS[:15] for system in ("Be brief.", "Be kind.")]
    corpus = open_corpus(settings(tmp_path, prefixes, *systems, seq_len=64), 1024, 1)
    assert not answers(corpus, HELD_OUT) & answers(corpus, [Pool.ASSIGN])
    assert len(unpacked(corpus)) == 75
    assert 2 <= len(unpacked(corpus, HELD_OUT)) <= 15  # a tenth on average


def test_plain_text_that_training_repeats_is_not_validated(tmp_path):
    save(tmp_path / "data" / "train.txt", book("mill"))
    save(tmp_path / "data" / "valid.txt", book("mill", 1000) + book("goat", 1000))
    text = measured(open_corpus(Data(str(tmp_path / "data"), seq_len=64), 1024, 1), 100)
    assert text.count("mill") < 50 < 450 < text.count("goat")


@pytest.mark.slow
@pytest.mark.parametrize("name", ["data/check.jsonl", "elsewhere/train.jsonl"])
@pytest.mark.parametrize("source", ["data", "data/train.jsonl"])
def test_any_file_can_be_the_validation_set(tmp_path, monkeypatch, source, name):
    monkeypatch.chdir(tmp_path)
    config = settings(tmp_path, [*PAIRS[5:], [*PAIRS[0], "More?", "No."]], held_out=name, seq_len=64)
    save(tmp_path / name, lines(map(record, PAIRS[:5])))
    corpus = open_corpus(replace(config, source=source), 1024, 1)
    assert sorted(unpacked(corpus, HELD_OUT)) == sorted(map(expected, PAIRS[:5]))
    assert sorted(unpacked(corpus, [Pool.ASSIGN])) == sorted(map(expected, PAIRS[5:]))
    with pytest.raises(UsageError, match="all of the files"):
        open_source(replace(config, source=name))


def test_off_trains_on_all_conversations_and_none_points_to_it(tmp_path):
    config = settings(tmp_path, PAIRS, held_out="off")
    corpus = open_corpus(config, 1024, 1)
    assert sorted(unpacked(corpus, [Pool.ASSIGN])) == sorted(map(expected, PAIRS))
    assert corpus_for(replace(config, held_out=""), corpus.manifest).manifest == corpus.manifest
    assert "--data.held_out off" in split_notice(replace(config, held_out="none"), corpus.source)


@pytest.mark.parametrize("words", [200, 2000, 20_000])
def test_off_trains_on_all_of_a_text(tmp_path, words):
    save(tmp_path / "my.txt", book("mill", words))
    source = open_source(Data(str(tmp_path / "my.txt"), held_out="off"))
    pages = [source.documents(Pool.ASSIGN, page) for page in range(source.pools[Pool.ASSIGN])]
    assert "".join(text for page in pages for text in page) == book("mill", words)


BARE = ChatTemplate("{% for m in messages %}{{ m.role }}: {{ m.content }}<|endoftext|>{% endfor %}")


@pytest.mark.slow
@pytest.mark.parametrize("template", [plain_template(), BARE], ids=["with a place for it", "without"])
@pytest.mark.parametrize("column", ["", "Question,Complex_CoT,Response", "Question,Response"])
def test_a_column_of_reasoning_is_learnt_unless_the_named_columns_omit_it(tmp_path, template, column):
    records = [{"Question": question, "Complex_CoT": "Count.", "Response": answer} for question, answer in PAIRS]
    corpus = open_corpus(settings(tmp_path, [], *records, column=column), 1024, 1, template=template)
    for text, learnt in unpacked(corpus):
        assert text.count("Count.") == learnt.partition("It is")[0].count("Count.") == (column != "Question,Response")


@pytest.mark.slow
def test_the_exports_of_chat_services_are_read_without_abandoned_answers(tmp_path):
    def node(parent, role, text):
        return {"parent": parent, "message": {"author": {"role": role}, "content": {"parts": [text]}}}

    def tree(question, answer):
        nodes = {"root": {"parent": None, "message": None}, "q": node("root", "user", question)}
        nodes |= {"a": node("q", "assistant", answer), "b": node("q", "assistant", "Abandoned.")}
        return {"title": "A title", "mapping": nodes, "current_node": "a"}

    def listed(question, answer):
        said = [{"sender": "human", "text": question}, {"sender": "assistant", "text": answer}]
        return {"uuid": "1", "name": "A title", "chat_messages": said}

    save(tmp_path / "data" / "a.json", json.dumps([tree(*pair) for pair in PAIRS[:25]]))
    save(tmp_path / "data" / "b.json", json.dumps([listed(*pair) for pair in PAIRS[25:]]))
    assert sorted(unpacked(open_corpus(Data(str(tmp_path / "data")), 1024, 1))) == sorted(map(expected, PAIRS))


@pytest.mark.parametrize(
    "records",
    [
        [{"title": "A short title of it", "thread": {"body": book("mill", 100)}}] * 20,
        [{"frage": book("mill", 20), "antwort": book("goat", 20)}] * 20,
    ],
    ids=["a title", "columns that another file lacks"],
)
def test_no_column_is_advised_that_would_not_help(tmp_path, records):
    save(tmp_path / "data" / "a.jsonl", lines(records))
    if "frage" in records[0]:
        settings(tmp_path, PAIRS)
    with pytest.raises(UnreadableTextError) as refusal:
        open_source(Data(str(tmp_path / "data")))
    assert "--data.column" not in str(refusal.value)
