"""`fedgpt2 evaluate --answers`, and the other ways in which a model is judged as it was trained."""

import csv
import io
import json
import math
import re
import shutil
import sys
from contextlib import chdir
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import pytest
from transformers import AutoTokenizer

import fedgpt2
from fedgpt2.api.evaluation.answers import Answer, Answers
from fedgpt2.cli.main import main
from fedgpt2.errors import UsageError
from fedgpt2.model.generation import Written
from fedgpt2.reporting.observe.lines import Lines
from tests.model.families.models import save_model
from tests.support.pasting import pasted

SYSTEM = 'Name the "kind".'
KINDS = {"a": "ant", "b": "bee", "c": "cat"}
FACTS = [{"question": f"{number}{letter}", "answer": kind} for number in range(14) for letter, kind in KINDS.items()]
FRESH = [{"question": f"{number}{letter}", "answer": KINDS[letter]} for number in (20, 31) for letter in KINDS]


def write_records(file, records, **shared):
    Path(file).write_text("".join(json.dumps(shared | record) + "\n" for record in records))
    return file


@dataclass
class Project:
    """A folder with a base model, a data set, and the run `my run` on both."""

    folder: Path
    said: list[str]

    def train(self, name, data=None, **settings):
        with chdir(self.folder):
            return fedgpt2.train(
                observer=Lines(self.said.append),
                data={"source": "facts.jsonl", **(data or {})},
                run={"dir": name, "threads": 1},
                validator={"port": 0},
                device="cpu",
                dashboard={"port": 0},
                **{"model": {"init": "base"}, "epochs": 1, **settings},
            )


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    project = Project(tmp_path_factory.mktemp("answers"), [])
    save_model(project.folder / "base", max_position_embeddings=128)
    write_records(project.folder / "facts.jsonl", FACTS, system=SYSTEM)
    write_records(project.folder / "fresh.jsonl", FRESH)
    project.train("my run", epochs=25, optimizer={"lr": 0.01})
    return project


@pytest.fixture
def project(trained, monkeypatch):
    monkeypatch.chdir(trained.folder)
    return trained


@pytest.fixture
def asked(monkeypatch):
    """The prompts that `evaluate --answers` gives to a model. It answers with the items of `asked.replies` in turn."""

    class Prompts(list):
        replies = ("",)

    def write_each(_model, tokenizer, prompts, *_):
        found.extend(tokenizer.decode(prompt).decode() for prompt in prompts)
        return [Written(found.replies[i % len(found.replies)], is_cut=False) for i in range(len(prompts))]

    found = Prompts()
    monkeypatch.setattr("fedgpt2.api.evaluation.answering.write_each", write_each)
    return found


@pytest.mark.slow
def test_the_command_that_train_names_counts_the_held_out_answers_from_any_folder(project, tmp_path, capsys):
    advice = next(line for line in project.said if "--answers" in line)
    assert main([*pasted(advice.partition("fedgpt2 ")[2]), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)
    assert (found["questions"], found["right"], found["baseline"]["right"]) == (4, 4, 0)
    assert found["baseline"]["model"] == "base"

    with chdir(tmp_path):
        answers = fedgpt2.evaluate(project.folder / "my run" / "export", answers=True, baseline=None)
    assert [row.given for row in answers.rows] == [KINDS[row.question[-1]] for row in answers.rows]
    assert answers.baseline is None


@pytest.mark.slow
def test_the_held_out_questions_are_those_of_the_validation_loss(project, tmp_path):
    rows = fedgpt2.evaluate("my run", answers=True, baseline=None).rows
    file = write_records(tmp_path / "same.jsonl", [{"question": row.question, "answer": row.expected} for row in rows])
    whole = fedgpt2.evaluate("my run", file)  # which gets the system message of the training data
    held_out = fedgpt2.evaluate("my run", only_held_out=True)
    assert (held_out.tokens, held_out.loss) == (whole.tokens, pytest.approx(whole.loss, rel=1e-3))
    assert fedgpt2.evaluate("my run", file, system="").loss != pytest.approx(whole.loss, rel=1e-3)


@pytest.mark.slow
def test_a_run_with_a_validation_file_is_judged_on_that_even_after_its_training_data_has_grown(project, asked):
    write_records("grown.jsonl", FACTS)
    project.train("own", {"source": "grown.jsonl", "held_out": "fresh.jsonl"})
    expected = fedgpt2.evaluate("own", "fresh.jsonl").loss
    export = shutil.copytree("own/export", "elsewhere")
    for model in ("own", export):
        assert fedgpt2.evaluate(model, "grown.jsonl", only_held_out=True).loss == pytest.approx(expected, rel=1e-4)
    write_records("grown.jsonl", [*FACTS, {"question": "99a", "answer": "ant"}])
    rows = fedgpt2.evaluate("own", answers=True, baseline=None).rows
    assert [row.question for row in rows] == [record["question"] for record in FRESH]

    write_records("grown.jsonl", FACTS)
    project.train("split", {"source": "grown.jsonl"})
    before = fedgpt2.evaluate("split", answers=True, baseline=None).rows
    loss = fedgpt2.evaluate("split", only_held_out=True).loss
    write_records("grown.jsonl", FACTS * 2 + [{"question": f"{i}d", "answer": "dog"} for i in range(30)])
    assert fedgpt2.evaluate("split", answers=True, baseline=None).rows == before
    assert fedgpt2.evaluate("split", only_held_out=True).loss == pytest.approx(loss, rel=1e-3)


@pytest.mark.slow
def test_a_run_that_held_nothing_out_says_so_and_its_advice_works(project, asked):
    project.train("all", {"held_out": "off"})
    advice = next(line for line in reversed(project.said) if "--answers" in line)
    for flags in ({"only_held_out": True, "data": "facts.jsonl"}, {"answers": True}):
        with pytest.raises(UsageError, match="held_out off"):
            fedgpt2.evaluate("all", **flags)
    assert main([*pasted(advice.partition("fedgpt2 ")[2]), "--baseline", "none"]) == 0
    assert len(asked) == len(FACTS)


@pytest.mark.slow
def test_an_adapter_is_compared_with_its_base_and_the_next_run_with_the_adapter(project):
    project.train("adapter", lora={"rank": 4}, epochs=3, optimizer={"lr": 0.02})
    first = fedgpt2.evaluate("adapter", FRESH, answers=True)
    assert first.baseline.rows == fedgpt2.evaluate("my run", FRESH, answers=True).baseline.rows != first.rows
    project.train("next", model={"init": "adapter"}, lora={"rank": 4}, optimizer={"lr": 0.02})
    assert fedgpt2.evaluate("next", FRESH, answers=True).baseline.rows == first.rows
    assert fedgpt2.evaluate("my run", FRESH, answers=True, baseline="adapter").baseline.rows == first.rows


def system_of(prompt):
    return re.match(r"(?:System: (.*))?", prompt)[1]


def repeat_prompt(_model, tokenizer, prompt, _sampling):
    yield tokenizer.decode(prompt).decode()


@pytest.mark.slow
def test_the_shared_system_message_is_used_exported_and_can_be_replaced(project, asked, tmp_path, monkeypatch):
    export = fedgpt2.export("my run", tmp_path / "export").path
    assert (export / "system_message.txt").read_text() == SYSTEM
    assert f'SYSTEM """{SYSTEM}"""' in (export / "Modelfile").read_text()
    in_transformers = partial(AutoTokenizer.from_pretrained(export).apply_chat_template, tokenize=False)
    question = {"role": "user", "content": "3b"}
    assert in_transformers([question]) == f"System: {SYSTEM}\n\nUser: 3b"
    assert in_transformers([{"role": "system", "content": "Own."}, question]) == "System: Own.\n\nUser: 3b"

    file = write_records(tmp_path / "two.jsonl", [FRESH[0], FRESH[1] | {"system": "Own."}])
    for flags in ((), ("--system", ""), ("--system", "Typed.")):
        assert main(["evaluate", "--answers", "--model", str(export), "--data.source", str(file), *flags]) == 0
    assert [system_of(prompt) for prompt in asked] == [SYSTEM, "Own.", None, None, "Typed.", "Typed."]

    monkeypatch.setattr("fedgpt2.api.chat_prompts.write", repeat_prompt)
    prompts = [fedgpt2.sample(export, "3b", chat=True, system=system) for system in (None, "Typed.", "")]
    assert [system_of(prompt) for prompt in prompts] == [SYSTEM, "Typed.", None]


@pytest.mark.slow
def test_a_run_on_other_conversations_forgets_the_system_message_of_its_initial_model(project):
    write_records("mixed.jsonl", [record | {"system": record["answer"]} for record in FACTS])
    project.train("mixed", {"source": "mixed.jsonl"}, model={"init": "my run"})
    assert not Path("mixed/export/system_message.txt").exists()


@pytest.mark.slow
def test_every_learnt_turn_is_a_question_and_reasoning_does_not_count(project, asked, capsys):
    call = {"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}
    turns = [
        {"role": "user", "content": "One?"},
        {"role": "assistant", "content": "Bad.", "weight": 0},
        {"role": "user", "content": "Two?"},
        {"role": "assistant", "content": "Two.", "reasoning_content": "Hm."},
        {"role": "user", "content": "Three?"},
        {"role": "assistant", "content": "", "tool_calls": [call]},
    ]
    asked.replies = (" <think>Well.</think> Two.\n", ' <tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call>')
    records = [{"messages": turns}, {"messages": turns[:1]}]
    answers = fedgpt2.evaluate("my run", records, answers=True, baseline=None, system="")
    assert "left out: 1 " in capsys.readouterr().err
    assert [(row.question, row.right) for row in answers.rows] == [("Two?", True), ("Three?", True)]
    assert asked[0] == "User: One?\n\nAssistant: Bad.<|endoftext|>\n\nUser: Two?\n\nAssistant:"


@pytest.mark.slow
def test_a_test_file_is_read_by_the_columns_of_the_training_data(project, asked):
    rows = [record | {"letter": record["question"][-1]} for record in FACTS]
    project.train("letters", {"source": write_records("letters.jsonl", rows), "column": "question,letter"})
    with_letters = fedgpt2.evaluate("letters", rows, answers=True, baseline=None, limit=2)
    assert [row.expected for row in with_letters.rows] == [row.question[-1] for row in with_letters.rows]
    assert fedgpt2.evaluate("letters", "fresh.jsonl", answers=True, baseline=None).rows[0].expected == "ant"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("flags", "cause"),
    [
        ("--model base", "--data.source"),
        ("--data.source sample", "no conversations"),
        ("--data.source base/config.json", "config.json"),
        ("--out facts.jsonl", "exists"),
        ("--out answers.xlsx", ".csv"),
        ("--out missing/answers.csv", "no folder"),
        ("--baseline missing", "--baseline"),
        ("--tasks hellaswag", "one of them"),
    ],
)
def test_wrong_usage_is_refused_before_any_question_is_asked(project, asked, capsys, flags, cause):
    assert main(["evaluate", "--answers", "--model", "my run", *flags.split()])
    assert cause in capsys.readouterr().err.splitlines()[-1]
    assert not asked


@pytest.mark.slow
@pytest.mark.parametrize("chat", [False, True])
def test_a_list_of_prompts_gives_the_texts_of_single_calls(project, chat):
    prompts = ["3a", "120b", "c"]
    options = {"chat": chat, "tokens": 6, "seed": 3, "temperature": 2.0}
    expected = [fedgpt2.sample("my run", prompt, **options) for prompt in prompts]
    assert fedgpt2.sample("my run", prompts, **options) == expected
    assert fedgpt2.sample("my run", [], **options) == []


@pytest.mark.slow
def test_prompts_come_from_a_file_or_if_asked_from_standard_input(project, tmp_path, monkeypatch, capsys):
    sample = ["sample", "--model", "my run", "--tokens", "5", "--temperature", "0"]
    out = tmp_path / "texts.jsonl"
    assert main([*sample, "--chat", "--prompts", "facts.jsonl", "--out", str(out)]) == 0
    first = json.loads(out.read_text().splitlines()[0])
    assert first == {"prompt": "0a", "generated": "ant"}

    (tmp_path / "piped").write_text("3a\n\n5b\x1b[2J\n")
    for flags in ((), ("--prompts", "-")):
        with (tmp_path / "piped").open() as piped:
            monkeypatch.setattr(sys, "stdin", piped)
            assert main([*sample, *flags]) == 0
        printed = capsys.readouterr()
        assert ("--prompts -" in printed.err) != bool(flags)
        assert ("5b" in printed.out) == bool(flags)
        assert "\x1b" not in printed.out


@pytest.mark.slow
@pytest.mark.parametrize(
    ("expected", "given"),
    [
        ("Remove the tag </think> here", "Remove the tag </think> here"),
        ("Remove the tag </think> here", "<think>Hm.</think>Remove the tag </think> here"),
        ("<think>It is about money.</think>billing", "[THINK]Hm.[/THINK] billing"),
    ],
)
def test_answers_are_compared_by_their_content(project, asked, expected, given):
    asked.replies = (given,)
    (row,) = fedgpt2.evaluate("my run", [{"question": "Why?", "answer": expected}], answers=True, baseline=None).rows
    assert row.right
    assert expected.endswith(row.expected)


@pytest.mark.slow
def test_a_limit_meets_no_period_of_the_file(project, asked):
    asked.replies = ("even",)
    rows = [{"question": f"{number}?", "answer": ("even", "odd")[number % 2]} for number in range(200)]
    assert 0.35 < fedgpt2.evaluate("my run", rows, answers=True, baseline=None, limit=100).share < 0.65


@pytest.mark.slow
def test_settings_of_generation_change_no_count_and_an_export_stands_for_lost_checkpoints(project, tmp_path):
    run = shutil.copytree("my run", tmp_path / "run")
    shutil.rmtree(run / "checkpoints")
    (run / "export" / "generation_config.json").write_text('{"repetition_penalty": 9.0, "stop_strings": ["e"]}')
    counts = [fedgpt2.evaluate(model, FRESH, answers=True, baseline=None).rows for model in ("my run", run)]
    assert counts[0] == counts[1]


def answers_of(pairs, baseline=None):
    return Answers("run", [Answer("Why?", expected, given) for expected, given in pairs], baseline)


def test_the_report_has_the_share_with_its_error_and_no_escape_code():
    base = answers_of([("a", "")] * 4)
    answers = answers_of([("a", "a"), ("é", "e\u0301"), ("a", "a"), ("a", "A\x1b[2J\n")], base)
    assert (answers.share, answers.stderr) == (0.75, pytest.approx(math.sqrt(0.75 * 0.25 / 4)))
    assert "75.0 ± 21.7 %" in str(answers)
    assert r"A\x1b[2J\n" in str(answers)
    assert "from 30 to 95 %" in str(answers)
    assert "mean little" not in str(answers)
    assert "mean little" in str(answers_of([("a", "a"), ("many words " * 10, "b")]))


def test_text_stays_text_in_a_spreadsheet_and_exact_in_json_lines(tmp_path):
    marked = ["=1+1", "+1", "-1", "@SUM(A1)", " =A1", "\tA1", "007", "1/2", "1.50", "12345678901234567890"]
    marked += ["true", "Jan 5", "MARCH1", "5 PM", "#N/A"]
    plain = ["42", 'naïve, "so"\nand so', "3 cats", "a=b", "May", "true love"]
    answers = answers_of([(text, text) for text in (*marked, *plain, "\x1b\ud800")])
    for _ in range(2):  # its own file may be replaced
        answers.write(tmp_path / "a.csv")
        answers.write(tmp_path / "a.jsonl")

    assert (tmp_path / "a.csv").read_bytes().startswith("\ufeff".encode())
    rows = csv.DictReader(io.StringIO((tmp_path / "a.csv").read_bytes().decode("utf-8-sig")))
    assert [row["given"] for row in rows] == [*(f"'{text}" for text in marked), *plain, r"\x1b\ud800"]
    lines = (tmp_path / "a.jsonl").read_text().splitlines()
    assert [json.loads(line)["given"] for line in lines] == [row.given for row in answers.rows]


def test_no_formula_begins_where_another_sign_separates_cells(tmp_path):
    answers_of([(text, text) for text in ("a;=1+1;b", "a\t@b", "a\n-1")]).write(tmp_path / "a.csv")
    assert not re.search(r"[;\t\n][-=+@]", (tmp_path / "a.csv").read_text())


@pytest.mark.slow
@pytest.mark.parametrize(("says", "is_right"), [("ant", True), ("ant or bee", False), ("ant" + " " * 20, False)])
def test_an_answer_that_is_right_up_to_its_cut_must_end_there(project, monkeypatch, tmp_path, says, is_right):
    def write_each(_model, _tokenizer, prompts, sampling, *_):
        """Write a character for each token, and then the end token."""
        return [Written(says[: sampling.tokens], is_cut=len(says) >= sampling.tokens)] * len(prompts)

    monkeypatch.setattr("fedgpt2.api.evaluation.answering.write_each", write_each)
    file = write_records(tmp_path / "a.jsonl", FRESH[:1])
    (row,) = fedgpt2.evaluate("my run", file, answers=True, baseline=None, tokens=3).rows
    assert row.right is is_right


@pytest.mark.slow
def test_what_a_template_writes_before_an_answer_is_no_part_of_it(project, asked, tmp_path):
    model = shutil.copytree("base", tmp_path / "model")
    (model / "chat_template.jinja").write_text(
        "{% for m in messages %}<{{ m.role }}>{{ ' to=user<says>' if m.role == 'assistant' }}{{ m.content }}</s>"
        "{% endfor %}{% if add_generation_prompt %}<assistant>{% endif %}"
    )
    asked.replies = (" to=user<says>ant", " to=self<says>bee")
    rows = fedgpt2.evaluate(model, "fresh.jsonl", answers=True, baseline=None).rows
    assert [(row.given, row.right) for row in rows[:2]] == [("ant", True), ("to=self<says>bee", False)]


@pytest.mark.slow
@pytest.mark.parametrize("direct", ["on", "off"])
def test_the_card_of_a_run_on_one_machine_claims_no_federation(project, direct):
    run = project.train(f"alone-{direct}", {"held_out": "off"}, direct=direct, epochs=0.3)
    card = (run.path / "export" / "README.md").read_text()
    assert "trained on one machine" in card
    assert not any(word in card for word in ("federat", "iner", "| pay", "validation loss", "language: en"))
