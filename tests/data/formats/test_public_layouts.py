"""The layouts of well-known data sets are read rightly, or refused with advice that keeps their answers."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from fedgpt2.config import DataSource
from fedgpt2.data.files.prompts import read_prompts
from fedgpt2.data.page_source import Pool
from fedgpt2.data.preparation.user_files import Files, read_chats
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import CorpusError, UnreadableTextError
from tests.data.formats.record_files import FORMS, advised, refusal, said, written
from tests.data.writers import PLAIN, chats_in, config_of, opened, texts

ROWS = 8
THINGS = ["a lamp", "a rope", "a kettle", "a broom"]
LETTERED = "A. a lamp\nB. a rope\nC. a kettle\nD. a broom"
NUMBERED = "1. a lamp\n2. a rope\n3. a kettle\n4. a broom"


def ask(n):
    return f"What is stored on shelf {n} of the depot?"


def tell(n):
    return f"Shelf {n} of the depot holds a kettle."


def passage(n):
    return f"The depot of town {n} opened long ago. Its keeper Orla{n} sorts all parcels."


def letter(n):
    return "ABCD"[n % 4]


def exchange(question, answer):
    return [f"user: {question}", f"learnt: {answer}"]


def quiz(n):
    return [exchange(f"{ask(n)}\n{LETTERED}", letter(n))]


def quiz_from_one(n):
    return [exchange(f"{ask(n)}\n{NUMBERED}", n % 4 + 1)]


def reading(n):
    return [exchange(f"{passage(n)}\n\n{ask(n)}", f"Orla{n}")]


def dialogue(n):
    return [*exchange(ask(n), tell(n)), *exchange("Is it new?", "It is not.")]


def lettered(prefix="", ends="ABCD"):
    return {f"{prefix}{end}": thing for end, thing in zip(ends, THINGS, strict=True)}


# name -> the record n, and its conversation by each advice
REFUSED = {
    "SQuAD": (
        lambda n: (
            {"id": f"5a{n}", "title": "Depots", "context": passage(n), "question": ask(n)}
            | {"answers": {"text": [f"Orla{n}", "she"], "answer_start": [48, 7]}}
        ),
        reading,
    ),
    "SQuAD with a list of objects": (
        lambda n: {"context": passage(n), "question": ask(n), "answers": [{"text": f"Orla{n}", "answer_start": 48}]},
        reading,
    ),
    "a list of answers": (
        lambda n: {"query": ask(n), "answers": [tell(n), "A kettle."]},
        lambda n: [exchange(ask(n), tell(n))],
    ),
    "SciQ": (
        lambda n: {"question": ask(n), "distractor1": "a lamp", "correct_answer": "a rope", "support": passage(n)},
        lambda n: [exchange(ask(n), "a rope")],
    ),
    "BoolQ": (
        lambda n: {"question": ask(n), "answer": "yes", "passage": passage(n)},
        lambda n: [exchange(f"{passage(n)}\n\n{ask(n)}", "yes"), exchange(ask(n), "yes")],
    ),
    "an instruction beside the question": (
        lambda n: {"instruction": "Answer in one short sentence.", "question": ask(n), "output": tell(n)},
        lambda n: [
            exchange(f"Answer in one short sentence.\n\n{ask(n)}", tell(n)),
            exchange("Answer in one short sentence.", tell(n)),
        ],
    ),
    "MMLU": (lambda n: {"question": ask(n), "subject": "storage", "choices": THINGS, "answer": n % 4}, quiz),
    "MMLU with letters": (lambda n: {"Question": ask(n), "Options": THINGS, "Answer": letter(n)}, quiz),
    "answers from 1": (lambda n: {"question": ask(n), "choices": THINGS, "answer": n % 4 + 1}, quiz_from_one),
    "answers that are texts": (
        lambda n: {"question": ask(n), "choices": THINGS, "answer": THINGS[n % 4]},
        lambda n: [exchange("\n".join([ask(n), *THINGS]), THINGS[n % 4]), exchange(ask(n), THINGS[n % 4])],
    ),
    "ARC and CommonsenseQA": (
        lambda n: (
            {"id": f"M{n}", "question": ask(n), "choices": {"text": THINGS, "label": [*"ABCD"]}}
            | {"answerKey": letter(n)}
        ),
        quiz,
    ),
    "ARC as its authors publish it": (
        lambda n: {
            "question": {"stem": ask(n), "choices": [{"text": text, "label": key} for key, text in lettered().items()]},
            "answerKey": letter(n),
        },
        quiz,
    ),
    "HellaSwag": (
        lambda n: {"ind": n, "ctx_a": ask(n)[:25], "ctx": ask(n), "endings": THINGS, "label": str(n % 4)},
        quiz,
    ),
    "MedQA": (lambda n: {"question": ask(n), "options": lettered(), "answer": letter(n)}, quiz),
    "RACE": (
        lambda n: {"article": passage(n), "answer": letter(n), "question": ask(n), "options": THINGS},
        lambda n: [exchange(f"{passage(n)}\n\n{ask(n)}\n{LETTERED}", letter(n))],
    ),
    "columns A to D": (lambda n: {"question": ask(n), **lettered(), "answer": letter(n)}, quiz),
    "option_a": (lambda n: {"question": ask(n), **lettered("option_", "abcd"), "correct_answer": letter(n)}, quiz),
    "MedMCQA": (lambda n: {"question": ask(n), **lettered("op", "abcd"), "cop": n % 4}, quiz),
    "MedMCQA with the names of its classes": (
        lambda n: {"question": ask(n), **lettered("op", "abcd"), "cop": letter(n).lower()},
        quiz,
    ),
    "MS MARCO": (
        lambda n: (
            {"answers": [tell(n)], "query": ask(n), "query_id": n}
            | {"passages": {"is_selected": [0, 1], "passage_text": [passage(99), passage(n)], "url": ["a", "b"]}}
        ),
        lambda n: [exchange(f"{passage(99)}\n{passage(n)}\n\n{ask(n)}", tell(n))],
    ),
    "WinoGrande": (lambda n: {"sentence": ask(n), **lettered("option", "1234"), "answer": n % 4 + 1}, quiz_from_one),
    "PKU-SafeRLHF": (
        lambda n: (
            {"prompt": ask(n), "response_0": tell(n), "response_1": passage(n)}
            | {"is_response_0_safe": True, "better_response_id": n % 2, "safer_response_id": 0}
        ),
        lambda n: [exchange(ask(n), (tell, passage)[n % 2](n)), exchange(ask(n), tell(n))],
    ),
    "translations": (
        lambda n: {"id": n, "translation": {"de": f"Regal {n} steht leer.", "en": f"Shelf {n} is empty."}},
        lambda n: [
            exchange(f"Regal {n} steht leer.", f"Shelf {n} is empty."),
            exchange(f"Shelf {n} is empty.", f"Regal {n} steht leer."),
        ],
    ),
    "UltraChat": (
        lambda n: {"id": str(n), "data": [ask(n), tell(n), "Is it new?", "It is not."]},
        lambda n: [dialogue(n)],
    ),
}


def alpaca(n):
    row = {"instruction": ask(n), "input": "Be short." * (n % 2), "output": tell(n)}
    given = row["input"] and f"### Input:\n{row['input']}\n\n"
    return row | {"text": f"Here is a task.\n\n### Instruction:\n{ask(n)}\n\n{given}### Response:\n{tell(n)}"}


def messages(*contents):
    return [{"content": text, "role": ("user", "assistant")[n % 2]} for n, text in enumerate(contents)]


# name -> the record n, and its conversation
READ = {
    "Alpaca with its text": (alpaca, lambda n: exchange(ask(n) + "\n\nBe short." * (n % 2), tell(n))),
    "Alpaca with its text as prompt": (
        lambda n: {name.replace("text", "prompt"): value for name, value in alpaca(2 * n).items()},
        lambda n: exchange(ask(2 * n), tell(2 * n)),
    ),
    "an answer that lists regions": (
        lambda n: {"prompt": ask(n), "output": '[{"type": "text", "text": "Hi", "top": 3}]'},
        lambda n: exchange(ask(n), '[{"type": "text", "text": "Hi", "top": 3}]'),
    ),
    "Dolly": (
        lambda n: {"instruction": ask(n), "context": passage(n), "response": tell(n), "category": "closed_qa"},
        lambda n: exchange(f"{ask(n)}\n\n{passage(n)}", tell(n)),
    ),
    "choices that the question repeats": (
        lambda n: {"prompt": f"{ask(n)}\n{LETTERED}", "question": ask(n), "choices": THINGS, "answer": letter(n)},
        lambda n: quiz(n)[0],
    ),
    "the options of a request": (
        lambda n: {"prompt": ask(n), "options": {"seed": 1, "top_k": 5}, "response": tell(n), "user": "ada"},
        lambda n: exchange(ask(n), tell(n)),
    ),
    "LIMA": (lambda n: {"conversations": [ask(n), tell(n), "Is it new?", "It is not."], "source": "wiki"}, dialogue),
    "Firefly": (
        lambda n: {
            "conversation_id": n,
            "conversation": [
                {"human": ask(n), "assistant": tell(n)},
                {"human": "Is it new?", "assistant": "It is not."},
            ],
        },
        dialogue,
    ),
    "XTuner": (
        lambda n: {
            "conversation": [
                {"system": "Be kind.", "input": ask(n), "output": tell(n)},
                {"input": "Is it new?", "output": "It is not."},
            ]
        },
        lambda n: ["system: Be kind.", *dialogue(n)],
    ),
    "pairs": (lambda n: {"dialog": [[ask(n), tell(n)], ["Is it new?", "It is not."]]}, dialogue),
    "an answer that lists questions": (
        lambda n: {"prompt": ask(n), "output": json.dumps([{"question": "Why?", "answer": "So."}])},
        lambda n: exchange(ask(n), '[{"question": "Why?", "answer": "So."}]'),
    ),
    "Glaive": (
        lambda n: {
            "system": "SYSTEM: You may call look_up.\n",
            "chat": f"USER: {ask(n)}\n\n\nASSISTANT: <functioncall> look_up <|endoftext|>\n\n\n"
            f"FUNCTION RESPONSE: kettle\n\n\nASSISTANT: {tell(n)} <|endoftext|>\n\n\n",
        },
        lambda n: [
            *("system: You may call look_up.", *exchange(ask(n), "<functioncall> look_up")),
            *("tool: kettle", f"learnt: {tell(n)}"),
        ],
    ),
    "messages": (lambda n: {"messages": messages(ask(n), tell(n), "Is it new?", "It is not.")}, dialogue),
    "preferences": (
        lambda n: {"prompt": ask(n), "chosen": messages(ask(n), tell(n)), "rejected": messages(ask(n), "No idea.")},
        lambda n: exchange(ask(n), tell(n)),
    ),
    "UltraFeedback, binarized": (
        lambda n: (
            {"prompt": ask(n), "chosen": messages(ask(n), tell(n)), "rejected": messages(ask(n), "No idea.")}
            | {"messages": messages(ask(n), tell(n)), "score_chosen": 8.0}
        ),
        lambda n: exchange(ask(n), tell(n)),
    ),
    "Anthropic's system": (
        lambda n: {"system": [{"type": "text", "text": "Be kind."}], "messages": messages(ask(n), tell(n))},
        lambda n: ["system: Be kind.", *exchange(ask(n), tell(n))],
    ),
    "Bedrock's system": (
        lambda n: {"system": [{"text": "Be kind."}], "prompt": [{"type": "text", "text": ask(n)}], "answer": tell(n)},
        lambda n: ["system: Be kind.", *exchange(ask(n), tell(n))],
    ),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", REFUSED)
def test_each_advice_keeps_the_answers(tmp_path, name, form):
    record, conversations = REFUSED[name]
    path = written(tmp_path, [record(n) for n in range(ROWS)], form)
    expected = [list(each) for each in zip(*map(conversations, range(ROWS)), strict=True)]
    assert [said(path, **settings) for settings in advised(path)] == expected


def program(n):
    return f"def add(x):\n  return x + {n}"


def inference(n):
    return {"premise": passage(n), "hypothesis": tell(n), "label": ("entailment", "neutral", "contradiction")[n % 3]}


def inferred(n):
    return exchange(f"{passage(n)}\n\n{tell(n)}", inference(n)["label"])


# name -> the record n, its conversation by the first advice, and the `--data.column` of the others
OFFERED = {
    "MBPP": (
        lambda n: {"task_id": n, "text": ask(n), "code": program(n), "test_list": ["assert add(0)"]},
        lambda n: exchange(ask(n), program(n)),
        "text",
    ),
    "CoQA": (
        lambda n: (
            {"source": "wiki", "story": passage(n), "questions": [ask(n), "Is it new?"]}
            | {"answers": {"input_text": [f"Orla{n}", "no"], "answer_start": [3, 9]}}
        ),
        lambda n: reading(n)[0],
        None,
    ),
    "TriviaQA": (
        lambda n: {"question": ask(n), "answer": {"aliases": ["she"], "type": "Entity", "value": f"Orla{n}"}},
        lambda n: exchange(ask(n), f"Orla{n}"),
        "question,answer",
    ),
    "SNLI": (inference, inferred, "premise"),
    "MNLI with its parses": (
        lambda n: inference(n) | {"premise_parse": f"(ROOT (S (NP (NN depot{n}))))", "genre": "travel"},
        inferred,
        "premise",
    ),
    "e-SNLI": (lambda n: inference(n) | {"explanation_1": "A kettle is no parcel at all."}, inferred, "premise"),
    "Spider": (
        lambda n: {"db_id": "depot", "query": f"SELECT thing_on_shelf({n}) AS thing", "question": ask(n)},
        lambda n: exchange(ask(n), f"SELECT thing_on_shelf({n}) AS thing"),
        "question",
    ),
    "HumanEval": (
        lambda n: {"prompt": ask(n), "canonical_solution": f"return {n}", "test": f"assert shelf() == {n}, 'wrong'"},
        lambda n: exchange(ask(n), f"return {n}"),
        "prompt",
    ),
    "UltraFeedback": (
        lambda n: {"instruction": ask(n), "completions": [{"model": "a", "response": tell(n)}, {"response": "No."}]},
        lambda n: exchange(ask(n), tell(n)),
        None,
    ),
}


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", OFFERED)
def test_the_first_advice_has_the_likeliest_answer(tmp_path, name, form):
    record, conversation, column = OFFERED[name]
    path = written(tmp_path, [record(n) for n in range(ROWS)], form)
    first, *others = advised(path)
    assert said(path, **first) == [conversation(n) for n in range(ROWS)]
    assert column is None or others == [{"column": column}]


def test_a_large_parquet_file_of_programs_is_no_plain_text(tmp_path):
    path = tmp_path / "tasks.parquet"
    pq.write_table(pa.Table.from_pylist([OFFERED["MBPP"][0](n) for n in range(3000)]), path, row_group_size=100)
    with pytest.raises(UnreadableTextError, match=r"--data.answer '\{code\}'"):
        opened(path, tmp_path)


@pytest.mark.parametrize("form", ["jsonl", "parquet", "json.csv"])
@pytest.mark.parametrize("code", ["en", "E11.9 (type 2)", "26 U.S.C. 501(c)(3)", "aGk=", 200])
def test_a_text_with_its_details_stays_plain_text(tmp_path, form, code):
    details = {"title": "All about the old depots", "code": code, "questions": 3, "answers": 2, "meta": {"year": 1990}}
    path = written(tmp_path, [{"id": n, "text": passage(n)} | details for n in range(60)], form)
    assert {*texts(opened(path, tmp_path).source, *Pool)} == {passage(n) for n in range(60)}


@pytest.mark.parametrize("form", ["jsonl", "parquet"])
@pytest.mark.parametrize("answer", [{"intent": "book", "city": "Varo"}, {"value": 3, "unit": "kg"}])
def test_an_object_that_wraps_no_answer_is_learnt_as_json(tmp_path, form, answer):
    path = written(tmp_path, [{"question": ask(n), "answer": answer} for n in range(60)], form)
    assert said(path) == [exchange(ask(n), json.dumps(answer)) for n in range(60)]
    assert "--data.answer can take a part" in opened(path, tmp_path).source.header.account.lines()["changed"]


def test_a_column_of_conversations_is_called_a_column(tmp_path):
    path = written(tmp_path, [READ["LIMA"][0](n) for n in range(60)])
    assert "of the column conversations" in opened(path, tmp_path).source.header.account.lines()["format"]


def test_a_refusal_that_finds_no_answer_names_the_two_flags_and_the_columns(tmp_path):
    rows = [{"north": ask(n), "east": tell(n), "south": passage(n), "stars": n} for n in range(ROWS)]
    assert "--data.question and --data.answer can use any of north, east, south, stars" in refusal(
        written(tmp_path, rows)
    )


def test_a_prompt_that_the_chosen_conversation_lacks_is_refused(tmp_path):
    rows = [READ["UltraFeedback, binarized"][0](n) | {"prompt": passage(n)} for n in range(ROWS)]
    assert "has prompt beside chosen" in refusal(written(tmp_path, rows))


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("name", READ)
def test_a_layout_is_read_without_flags(tmp_path, name, form):
    record, conversation = READ[name]
    assert said(written(tmp_path, [record(n) for n in range(ROWS)], form)) == [conversation(n) for n in range(ROWS)]


@pytest.mark.parametrize("form", FORMS)
def test_the_answers_of_xlam_are_tool_calls(tmp_path, form):
    call = {"name": "look_up", "arguments": {"shelf": 7}}
    record = {"query": ask(7), "answers": json.dumps([call]), "tools": json.dumps([{"name": "look_up"}])}
    chat, *_ = chats_in(written(tmp_path, [record] * ROWS, form), tmp_path)
    assert [each["function"] for each in chat.messages[1].calls] == [call]
    assert (chat.messages[0].content, chat.messages[1].content, len(chat.tools)) == (ask(7), "", 1)


def test_squad_is_read_as_its_authors_publish_it(tmp_path):
    def paragraph(n):
        return {"context": passage(n), "qas": [{"question": ask(n), "id": "5a", "answers": [{"text": f"Orla{n}"}]}]}

    path = tmp_path / "train-v1.1.json"
    path.write_text(json.dumps({"data": [{"title": "Depots", "paragraphs": [*map(paragraph, range(ROWS))]}], "v": 1}))
    assert [said(path, **settings) for settings in advised(path)] == [[reading(n)[0] for n in range(ROWS)]]


def test_a_text_with_the_answer_is_never_advised_as_a_part_of_the_question(tmp_path):
    rows = [{"question": ask(n), "answer": tell(n), "text": f"{passage(n)} {ask(n)} {tell(n)}"} for n in range(ROWS)]
    assert advised(written(tmp_path, rows)) == [{"column": "question,answer"}, {"column": "text"}]


def test_a_path_in_the_wrong_flag_gets_the_right_flags(tmp_path):
    path = written(tmp_path, [REFUSED["SQuAD"][0](n) for n in range(ROWS)])
    assert "--data.answer '{answers.text[0]}' in place of --data.column" in refusal(
        path, column="question,answers.text"
    )


@pytest.mark.parametrize("column", [{"turns": ["Why?", "And how?"]}, {"messages": ["Be kind.", "Why?", "So."]}])
def test_texts_whose_speakers_are_in_doubt_are_refused(tmp_path, column):
    assert "if it has questions and answers in turn" in refusal(written(tmp_path, [column] * ROWS))


@pytest.mark.parametrize("form", ["jsonl", "parquet", "python.csv"])
@pytest.mark.parametrize("beside", [{}, {"prompt": "Why?"}])
@pytest.mark.parametrize("end", [30, -10])
def test_messages_that_are_cut_off_are_never_learnt_as_text(tmp_path, form, beside, end):
    cut = str(messages(ask(1), tell(1)))[:end]
    rows = [beside | {"chosen" if beside else "messages": cut}] * ROWS
    assert "looks like messages, but is cut off" in refusal(written(tmp_path, rows, form))


@pytest.mark.parametrize(
    ("name", "withheld"), [("HellaSwag", {"label": ""}), ("ARC and CommonsenseQA", {"answerKey": ""})]
)
def test_the_advice_suits_a_folder_whose_test_file_has_no_answers(tmp_path, name, withheld):
    (folder := tmp_path / "set").mkdir()
    rows = [REFUSED[name][0](n) for n in range(ROWS)]
    written(tmp_path, rows).rename(folder / "train.jsonl")
    written(tmp_path, [row | withheld for row in rows]).rename(folder / "test.jsonl")
    (settings,) = advised(folder)
    assert said(folder / "train.jsonl", **settings) == [quiz(n)[0] for n in range(ROWS)]


@pytest.mark.parametrize("answer", [{}, {"answer": 0}])
def test_prompts_with_choices_get_them(tmp_path, answer):
    path = written(tmp_path, [{"question": ask(n), "choices": THINGS} | answer for n in range(ROWS)])
    prompts, _ = read_prompts(path.name, path.read_bytes(), DataSource())
    assert [chat.messages[-1].content for chat in prompts] == [f"{ask(n)}\n{LETTERED}" for n in range(ROWS)]


def tree(n, **further):
    rows = [("a", None, "prompter", ask(n)), ("b", "a", "assistant", tell(n)), ("c", "b", "prompter", "Is it new?")]
    rows += [
        ("d", "c", "assistant", "It is not."),
        ("e", "a", "assistant", "A kettle."),
        ("f", "c", "assistant", "No."),
    ]
    return [
        {"message_id": f"{own}{n}", "parent_id": parent and f"{parent}{n}", "text": text, "role": role}
        | {name: f"a{n}" for name in further}
        for own, parent, role, text in rows
    ]


def branches(n):
    second = [f"user: {ask(n)}", f"assistant: {tell(n)}", *exchange("Is it new?", "No.")]
    return [dialogue(n), second, exchange(ask(n), "A kettle.")]


@pytest.mark.parametrize("form", ["jsonl", "parquet", "json.csv"])
@pytest.mark.parametrize("ids", [{}, {"message_tree_id": 1}, {"conversation_id": 1}])
def test_each_reply_follows_its_parent_and_is_learnt_once(tmp_path, form, ids):
    path = written(tmp_path, [row for n in range(ROWS) for row in tree(n, **ids)], form)
    assert said(path) == [branch for n in range(ROWS) for branch in branches(n)]


def test_the_rows_of_a_tree_may_have_any_order_and_be_nested(tmp_path):
    learnt = sorted(line for branch in branches(0) for line in branch if line.startswith("learnt"))
    rows = tree(0, message_tree_id=1)
    backwards = said(written(tmp_path, rows[::-1]))
    assert sorted(line for branch in backwards for line in branch if line.startswith("learnt")) == learnt
    assert all(branch[0] == f"user: {ask(0)}" for branch in backwards)

    def nested(row):
        return row | {"replies": [nested(each) for each in rows if each["parent_id"] == row["message_id"]]}

    assert said(written(tmp_path, [{"message_tree_id": "a0", "prompt": nested(rows[0])}])) == branches(0)


def test_a_log_that_names_parents_only_for_answers_stays_one_conversation(tmp_path):
    rows = [row | {"parent_id": None} if row["role"] == "prompter" else row for row in tree(0, conversation_id=1)[:4]]
    assert said(written(tmp_path, rows)) == [dialogue(0)]


@pytest.mark.parametrize("ids", [{}, {"message_tree_id": 1}])
def test_an_answer_without_its_parent_is_refused(tmp_path, ids):
    rows = [row for row in tree(0, **ids) if row["message_id"] != "c0"]
    assert "line 3: its parent c0" in refusal(written(tmp_path, rows))


def test_a_protected_site_refuses_branches_since_they_share_rows(tmp_path):
    files = Files.of(config_of(written(tmp_path, tree(0)), tmp_path), lambda _share: None)
    with pytest.raises(UnreadableTextError, match="line 6: a protected site takes no second reply to one parent"):
        list(read_chats(files.by(Rules(template=PLAIN, rows_apart=True))))


def by_role(count, roles=("user", "assistant")):
    texts = {"user": ask, "assistant": tell}
    return [{"conversation_id": n, "role": role, "content": texts[role](n)} for role in roles for n in range(count)]


@pytest.mark.parametrize("form", ["jsonl", "parquet", "json.csv"])
@pytest.mark.parametrize("roles", [("user", "assistant"), ("assistant", "user")])
def test_messages_that_are_sorted_by_role_are_conversations(tmp_path, form, roles):
    assert said(written(tmp_path, by_role(250, roles), form)) == [exchange(ask(n), tell(n)) for n in range(250)]


def test_messages_that_are_sorted_by_role_are_refused_if_their_order_is_lost(tmp_path):
    twice = by_role(3, ("user", "user", "assistant", "assistant"))
    assert "no column turn orders this conversation" in refusal(written(tmp_path, twice))
    without_ids = [{"role": row["role"], "content": row["content"]} for row in by_role(250)]
    assert "if they are sorted by role, a column conversation_id" in refusal(written(tmp_path, without_ids))


def test_many_messages_of_one_role_are_plain_text_by_the_advice(tmp_path):
    path = written(tmp_path, by_role(250, ["user"]))
    (settings,) = advised(path)
    assert {*texts(opened(path, tmp_path, **settings).source, *Pool)} == {ask(n) for n in range(250)}


def test_messages_that_form_one_conversation_are_refused_with_the_column_that_divides_them(tmp_path):
    rows = [message for n in range(25) for message in messages(ask(n), tell(n))]
    with pytest.raises(CorpusError, match=r"needs more conversations than 1; .* a column conversation_id"):
        opened(written(tmp_path, rows), tmp_path, held_out="off")
    with_ids = [row | {"conversation_id": place // 2} for place, row in enumerate(rows)]
    opened(written(tmp_path, with_ids, "json.csv"), tmp_path, held_out="off")
