"""Conversations and instructions in each usual layout are one document each."""

import csv
import io
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.data.manifest import Manifest
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.sources import check_source, corpus_for, notices, open_corpus
from fedgpt2.errors import CorpusError
from fedgpt2.model.chat.template import ChatTemplate
from tests.data.writers import config_of, documents_of, has_tokens_of, lines, opened, save

PAIRS = [*zip(documents_of(0, 300, (3, 6)), documents_of(1, 300, (1, 4)), strict=True)]  # 24 kB
DOCUMENTS = [f"User: {question}\n\nAssistant: {answer}" for question, answer in PAIRS]


def turns(pair, speaker="role", content="content", roles=("user", "assistant")):
    return [{speaker: role, content: text} for role, text in zip(roles, pair, strict=True)]


def columns(*names, **more):
    return [{**dict(zip(names, pair, strict=True)), **more} for pair in PAIRS]


def as_csv(rows):
    writer = csv.DictWriter(out := io.StringIO(), rows[0], lineterminator="\n")
    writer.writeheader()
    writer.writerows(rows)
    return out.getvalue()


def as_parquet(rows):
    pq.write_table(pa.Table.from_pylist(rows), out := io.BytesIO())
    return out.getvalue()


MESSAGES = [{"messages": turns(pair)} for pair in PAIRS]
SHAREGPT = [{"id": "a", "conversations": turns(pair, "from", "value", ("human", "gpt"))} for pair in PAIRS]
SINGLE = [turn for pair in PAIRS for turn in turns(pair)]
IN_PARTS = [[[{"type": "text", "text": text}] for text in pair] for pair in PAIRS]
LAYOUTS = {
    "messages.jsonl": lines(MESSAGES),
    "messages.parquet": as_parquet(MESSAGES),
    "pandas.csv": as_csv(MESSAGES),
    "parts.jsonl": lines({"messages": turns(pair)} for pair in IN_PARTS),
    "lists.jsonl": lines(map(turns, PAIRS)),
    "lists.json": json.dumps([*map(turns, PAIRS)], indent=1),
    "sharegpt.json": json.dumps(SHAREGPT),
    "alpaca.json": json.dumps(columns("instruction", "output", input="")),
    "completions.jsonl": lines(columns("prompt", "completion")),
    "trl.jsonl": lines({"prompt": turns(pair)[:1], "completion": turns(pair)[1:]} for pair in PAIRS),
    "answers.csv": as_csv(columns("Question", "Answer")),
    "answers.parquet": as_parquet(columns("question", "answer", level=3)),
    "single.json": json.dumps(SINGLE),
    "grouped.csv": as_csv([{"conversation_id": i // 2, **turn} for i, turn in enumerate(SINGLE)]),
    "blank.csv": as_csv(SINGLE).replace("\nuser,", "\n,\nuser,"),
    "empty.jsonl": lines([{"messages": [{"role": "user"}]}, {"messages": []}, {"messages": None}, *MESSAGES]),
    "joined.jsonl": lines(MESSAGES[:100] + SHAREGPT[100:250] + columns("prompt", "response")[250:]),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_a_question_and_its_answer_are_one_document(tmp_path, name):
    assert has_tokens_of(opened(save(tmp_path / name, LAYOUTS[name]), tmp_path), DOCUMENTS)


@pytest.mark.slow
def test_an_instruction_has_its_system_message_and_its_input(tmp_path):
    path = save(tmp_path / "a.jsonl", lines(columns("instruction", "output", input="Here.", system="Be brief.")))
    expected = [f"System: Be brief.\n\nUser: {question}\n\nHere.\n\nAssistant: {answer}" for question, answer in PAIRS]
    assert has_tokens_of(opened(path, tmp_path), expected)


def test_the_flag_names_other_columns_or_one_alone(tmp_path):
    path = save(tmp_path / "a.csv", as_csv(columns("Frage", "Antwort")))
    assert has_tokens_of(opened(path, tmp_path, column="Frage,Antwort"), DOCUMENTS)
    path = save(tmp_path / "a.jsonl", LAYOUTS["completions.jsonl"])
    assert has_tokens_of(opened(path, tmp_path, column="prompt"), [question for question, _ in PAIRS])


@pytest.mark.slow
def test_where_single_messages_are_joined_is_told(tmp_path):
    corpus = opened(save(tmp_path / "a.json", LAYOUTS["single.json"]), tmp_path)
    assert any("299 conversations" in line and "conversation_id" in line for line in notices(corpus.source))
    for i in range(6):
        save(tmp_path / "a" / f"{i}.json", json.dumps(SINGLE[100 * i :][:100]))
    corpus = opened(tmp_path / "a", tmp_path)
    assert has_tokens_of(corpus, ["\n\n".join(DOCUMENTS[50 * i :][:50]) for i in range(6)])
    assert any("6 files" in line and "conversation_id" in line for line in notices(corpus.source))


def test_a_miner_starts_before_it_knows_the_template_and_then_reads_the_same(tmp_path):
    config = config_of(path := save(tmp_path / "a.jsonl", lines(MESSAGES)), tmp_path)
    assert check_source(config) is None
    manifest = Manifest.from_bytes(opened(path, tmp_path).manifest.to_bytes())
    assert has_tokens_of(corpus_for(config, manifest), DOCUMENTS)


ONE_OBJECT = {
    "messages": ({"messages": turns(("Hi", "Yes"))}, [["Hi", "Yes"]]),
    "sharegpt": ({"id": 1, "conversations": turns(("Hi", "Yes"), "from", "value", ("human", "gpt"))}, [["Hi", "Yes"]]),
    "any name": ({"data": turns(("Hi", "Yes"))}, [["Hi", "Yes"]]),
    "trl": ({"prompt": turns(("Hi", "Yes"))[:1], "completion": turns(("Hi", "Yes"))[1:]}, [["Hi", "Yes"]]),
    "strings": ({"question": "Hi", "answer": "Yes"}, [["Hi", "Yes"]]),
    "numbers": ({"question": 1, "answer": 2}, [["1", "2"]]),
    "lists": ({"question": ["Hi", "Ho"], "answer": ["Yes", "No"]}, [["Hi", "Yes"], ["Ho", "No"]]),
    "pandas": ({"question": {"0": "Hi", "1": "Ho"}, "answer": {"0": "Yes", "1": "No"}}, [["Hi", "Yes"], ["Ho", "No"]]),
    "column": ({"messages": [turns(("Hi", "Yes")), turns(("Ho", "No"))]}, [["Hi", "Yes"], ["Ho", "No"]]),
}


@pytest.mark.parametrize("name", ONE_OBJECT)
def test_a_file_of_one_object_is_a_conversation_or_a_table_by_column(tmp_path, name):
    value, expected = ONE_OBJECT[name]
    config = config_of(save(tmp_path / "a.json", json.dumps(value, indent=1)), tmp_path)
    chats = read_chats(Files.of(config, lambda _: None))
    assert [[message.content for message in chat.messages] for chat in chats] == expected


def template(body):
    return ChatTemplate(f"{{% for m in messages %}}{body}{{% endfor %}}", (("eos_token", "<|endoftext|>"),))


@pytest.mark.slow
def test_what_a_template_rejects_or_ignores_is_counted(tmp_path):
    own = template("{{ raise_exception('no system') if m.role == 'system' }}{{ m.role }}: {{ m.content }}\n")
    system = {"messages": turns(PAIRS[0], roles=("system", "user"))}
    named = {"messages": [turn | {"name": "Ann"} for turn in turns(("Hi", "Yes"))]}
    config = config_of(save(tmp_path / "a.jsonl", lines([*MESSAGES, *[system] * 7, named])), tmp_path)
    said = "\n".join(notices(open_corpus(config, 32, seed=1, template=own).source))
    assert "7 that the chat template rejects" in said
    assert "1 conversations lose the key name" in said
    save(tmp_path / "a.jsonl", lines([*MESSAGES, *[system] * 400]))
    with pytest.raises(CorpusError, match=r"400 of 700 .*no system"):
        open_corpus(config, 32, seed=1, template=own)
