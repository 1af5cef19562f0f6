"""Nothing is lost between a record and its text, and only the wanted answers are learnt."""

import io
import json

import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.files.refusal_advice import with_advice
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.data.preparation.rendering import Renderer
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.template import ChatTemplate, plain_template
from tests.data.formats.test_conversations import LAYOUTS, PAIRS, as_csv, as_parquet
from tests.data.writers import lines

RULES = Rules(template=plain_template("</s>"))


def say(role, content, **more):
    return {"role": role, "content": content, **more}


def chat(*messages, **more):
    return {"messages": list(messages), **more}


def sharegpt(**turns):
    return [{"from": role, "value": text} for role, text in turns.items()]


def file_of(content, name="a.jsonl", rules=RULES, **settings):
    raw = content if isinstance(content, bytes) else content.encode()
    return OpenFile(name, io.BytesIO(raw), DataSource(**settings), rules)


def documents(file):
    return [document for batch in format_of(file).read(file) for document in batch]


def shown(file, given=None):
    """Return the texts of a file, with «» around what is learnt."""
    texts = []
    for batch in Renderer(file).texts([given or documents(file)]):
        for text in batch:
            marked = str(text)
            for start, stop in reversed(text.learnt):
                marked = f"{marked[:start]}«{marked[start:stop]}»{marked[stop:]}"
            texts.append(marked)
    return texts


Q = say("user", "Q")
GOOD = say("assistant", "good")
BAD = say("assistant", "bad")
EARLIER = [say("user", "Hi"), say("assistant", "Ho")]
HH = "\n\nHuman: Hi\n\nAssistant: Ho\n\nHuman: Q\n\nAssistant:"
RING = {"name": "ring", "parameters": {"type": "object"}}
TOOLS = [{"type": "function", "function": RING}]
CALL = {"name": "ring", "arguments": {"at": "é"}}
QUOTED = {"name": "ring", "arguments": json.dumps({"at": "é"})}
OPENAI = chat(Q, say("assistant", None, tool_calls=[{"function": QUOTED}]), say("tool", "rung"), GOOD, tools=TOOLS)

PAIR = "User: Q\n\nAssistant:« good</s>»"
LAST = f"User: Hi\n\nAssistant: Ho</s>\n\n{PAIR}"
BOTH = f"User: Hi\n\nAssistant:« Ho</s>»\n\n{PAIR}"
SYSTEM = f"System: S\n\n{PAIR}"
CALLED = '<tool_call>{"name": "ring", "arguments": {"at": "é"}}</tool_call>'
CALLING = (
    f"Tools:\n{json.dumps(TOOLS[0])}\n\nUser: Q\n\nAssistant:« {CALLED}</s>»\n\nTool: rung\n\nAssistant:« good</s>»"
)
USE = say("assistant", [{"type": "tool_use", "id": "1", "name": "ring", "input": {"at": "é"}}])
RESULT = say("user", [{"type": "tool_result", "tool_use_id": "1", "content": [{"type": "text", "text": "rung"}]}])
GLAIVE = sharegpt(human="Q", function_call=json.dumps(CALL), observation="rung", gpt="good")
ITEMS = [{"type": "function_call", **QUOTED}, {"type": "function_call_output", "output": "rung"}]
PARTS = [{"type": "reasoning", "value": "hm"}, {"type": "text", "value": "good"}]
NAMES = [{"type": "PER", "text": "Ada"}]
RECORDS = {
    "turns": (chat(*EARLIER, Q, GOOD), BOTH),
    "history": ({"instruction": "Q", "output": "good", "history": [["Hi", "Ho"]]}, BOTH),
    "completion": ({"prompt": [*EARLIER, Q], "completion": [GOOD]}, LAST),
    "repeated answer": (chat(Q, GOOD, answer="42"), PAIR),
    "roles": ({"conversations": sharegpt(developer="S", Human="Q", bot="good")}, SYSTEM),
    "gemini": ({"contents": [{"role": "user", "parts": [{"text": "Q"}]}, {"role": "model", "parts": ["good"]}]}, PAIR),
    "parts": (chat(Q, say("assistant", PARTS)), PAIR.replace("good", "<think>hm</think> good")),
    "object": ({"instruction": "Q", "output": {"é": True}}, PAIR.replace("good", '{"é": true}')),
    "number": ({"question": "Q", "answer": 0}, PAIR.replace("good", "0")),
    "empty list": ({"input": "Q", "output": []}, PAIR.replace("good", "[]")),
    "entities": (chat(Q, say("assistant", NAMES)), PAIR.replace("good", json.dumps(NAMES))),
    "surrogate": (chat(Q, say("assistant", "\ud83d")), PAIR.replace("good", "\ufffd")),
    "openai": (OPENAI, CALLING),
    "functions": (
        chat(Q, say("assistant", None, function_call=QUOTED), say("function", "rung"), GOOD, functions=[RING]),
        CALLING,
    ),
    "responses": (chat(Q, *ITEMS, GOOD, tools=TOOLS), CALLING),
    "anthropic": (chat(Q, USE, RESULT, GOOD, tools=[{"name": "ring", "input_schema": {"type": "object"}}]), CALLING),
    "glaive": ({"conversations": GLAIVE, "tools": json.dumps([RING])}, CALLING),
    "other tools": ({"question": "Q", "answer": "good", "tools": ["saw"]}, PAIR),
    "explicit": ({"prompt": [*EARLIER, Q], "chosen": [GOOD], "rejected": [BAD]}, LAST),
    "implicit": ({"rejected": [*EARLIER, Q, BAD], "chosen": [*EARLIER, Q, GOOD]}, LAST),
    "implicit strings": ({"chosen": "It is good", "rejected": "It is grim"}, PAIR.replace("Q", "It is")),
    "ultrafeedback": (chat(Q, GOOD, prompt="Q", chosen=[Q, GOOD], rejected=[Q, BAD]), PAIR),
    "repeated prompt": ({"prompt": "Q", "chosen": [Q, GOOD], "rejected": [Q, BAD]}, PAIR),
    "orca": ({"system": "S", "question": "Q", "chosen": "good", "rejected": "bad"}, SYSTEM),
    "sharegpt pairs": ({"conversations": [*EARLIER, Q], "chosen": GOOD, "rejected": BAD}, LAST),
    "hh": ({"chosen": f"{HH} good", "rejected": f"{HH} bad"}, LAST),
    "hh prompt": ({"prompt": HH, "chosen": " good", "rejected": " bad"}, LAST),
    "hh without rejected": ({"prompt": HH, "chosen": " good"}, LAST),
    "openai pairs": ({"input": chat(Q, tools=[]), "preferred_output": [GOOD], "non_preferred_output": [BAD]}, PAIR),
    "weight": (chat(EARLIER[0], say("assistant", "Ho", weight=0), Q, GOOD | {"weight": 1}), LAST),
    "train": (chat(EARLIER[0], say("assistant", "Ho", train=False), Q, GOOD), LAST),
    "empty answer": (chat(EARLIER[0], say("assistant", ""), Q, GOOD), LAST.replace(" Ho", "")),
    "no answer": (chat(Q), "User: Q"),
    "last question": (chat(Q, GOOD, Q), f"{PAIR}\n\nUser: Q"),
}


def test_each_layout_gives_its_text_and_its_answers():
    files = [file_of(json.dumps(record) + "\n") for record, _ in RECORDS.values()]
    texts = shown(files[0], [document for file in files for document in documents(file)])
    assert dict(zip(RECORDS, texts, strict=True)) == {name: text for name, (_, text) in RECORDS.items()}
    for cause in ("empty answer", "gets no answer"):
        assert [count for what, count in files[0].changes.items() if cause in what] == [1]


@pytest.mark.parametrize(("name", "write"), [("a.csv", as_csv), ("a.parquet", as_parquet), ("a.json", json.dumps)])
def test_tables_keep_tools_and_marks_and_add_no_arguments(name, write):
    def calling(call, label):
        return chat(Q, say("assistant", "", tool_calls=[call]), say("tool", "rung"), GOOD, tools=TOOLS, label=label)

    rows = [calling(CALL, label=True), calling({"name": "ring", "arguments": {"times": 2}}, label=False)]
    assert shown(file_of(write(rows), name)) == [CALLING]


@pytest.mark.parametrize("mark", [{"label": False}, {"kto_tag": "false"}, {"weight": 0}, {"rejected": True}])
@pytest.mark.parametrize("column", ["", "prompt,completion"])
def test_a_record_that_is_marked_as_bad_is_left_out_however_late_it_comes(mark, column):
    good = [{"prompt": "Q", "completion": "good"}] * 300
    file = file_of(lines([*good, {"prompt": "Q", "completion": "bad", **mark}]), column=column)
    renderer = Renderer(file)
    assert list(renderer.texts([documents(file)[-1:]])) == [[]]
    assert renderer.left_out.total() == 1


@pytest.mark.slow
@pytest.mark.parametrize("name", LAYOUTS)
def test_the_layouts_of_stored_runs_give_the_same_messages(name):
    chats = filter(None, documents(file_of(LAYOUTS[name], name)))
    assert [tuple(message.content for message in each.messages) for each in chats] == PAIRS


def test_a_label_that_names_a_class_marks_nothing():
    rows = [{"input": f"film {i}", "output": ("dull", "fine")[i % 2], "label": i % 2} for i in range(10)]
    assert len(shown(file_of(lines(rows)))) == 10
    rows = [row | {"output": f"answer {i}"} for i, row in enumerate(rows)]
    with pytest.raises(UnreadableTextError, match="label"):
        shown(file_of(lines(rows)))
    assert len(shown(file_of(lines([row | {"label": bool(row["label"])} for row in rows])))) == 5


def test_a_marked_answer_is_unwanted_and_the_text_may_be_cut_after_each_answer():
    file = file_of(lines([RECORDS["weight"][0]]))
    ((text,),) = Renderer(file).texts([documents(file)])
    assert [text[start:stop] for start, stop in text.unwanted] == [" Ho</s>"]
    assert text.turns == (text.index("\n\nUser: Q"), len(text))


def test_the_rejected_column_is_no_answer_beside_the_chosen_one():
    assert shown(file_of(lines([RECORDS["orca"][0]]), column="question,chosen,rejected")) == [PAIR]


LOSING = [chat(Q, GOOD), chat(Q, say("critic", "hm"), GOOD)]


@pytest.mark.parametrize(
    ("name", "content", "place"),
    [
        ("a.jsonl", lines(LOSING).replace("\n", "\n\n"), "line 3"),
        ("a.json", json.dumps(LOSING, indent=1), "line 14"),
        ("a.csv", as_csv(LOSING), "line 3"),
        ("a.parquet", as_parquet(LOSING), "record 2"),
    ],
    ids=["jsonl", "json", "csv", "parquet"],
)
def test_a_message_that_the_template_skips_is_refused_by_line_and_role(name, content, place):
    template = ChatTemplate("{% for m in messages if m.role != 'critic' %}{{ m.content }}</s>{% endfor %}")
    with pytest.raises(UnreadableTextError, match=f"{name}: {place}: .*message 2 .*critic"):
        shown(file_of(content, name, Rules(template=template)))


@pytest.mark.parametrize(
    ("record", "cause"),
    [
        (chat(say("user", [{"type": "image_url", "value": "a.png"}]), GOOD), "image_url"),
        (chat(say("user", [{"type": "text", "words": "Q"}]), GOOD), "words"),
        (chat(Q, {"role": "assistant", "reply": "good"}), "reply"),
        (chat(Q, say("function_call", "ring()")), "tool call"),
        (chat(Q, GOOD, tools='[{"name": '), "tool"),
        (chat(Q, GOOD, chat_template_kwargs=3), "chat_template_kwargs"),
    ],
)
def test_what_cannot_be_read_is_refused_with_its_cause(record, cause):
    with pytest.raises(UnreadableTextError, match=f"line 2: .*{cause}"):
        documents(file_of(lines([chat(Q, GOOD), record])))


@pytest.mark.parametrize(
    ("names", "advised"),
    [
        ("task good_reply bad_reply", ["task,good_reply"]),
        ("Antwort Frage", ["Frage,Antwort"]),
        ("prompt response_a response_b", []),
        ("prompt rejected", []),
        ("title body comment", []),
    ],
)
def test_columns_are_advised_only_if_they_make_sound_conversations(names, advised):
    content = lines([{name: f"these are the words of {name}" for name in names.split()}] * 3)
    file = file_of(content)
    with pytest.raises(UnreadableTextError) as refusal:
        documents(file)
    advice = str(with_advice(refusal.value, file, lambda: io.BytesIO(content.encode()), 0)).partition(";")[2]
    assert advice.split("answer with --data.column ")[1:] == advised
    assert "rejected" not in advice
