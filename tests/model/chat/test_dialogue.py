"""`fedgpt2 sample --chat`: what the model reads, and where its answer ends."""

import io
import sys

import pytest

import fedgpt2
from fedgpt2.cli.main import main
from fedgpt2.model import generation as sampling
from fedgpt2.model.chat.stops import stops_of, until
from fedgpt2.model.chat.template import PLAIN, ChatTemplate
from fedgpt2.model.tokenizer.gpt2 import GPT2_TOKENIZER
from tests.model.chat.templates import CHATML, LOOPING
from tests.model.pretrained.folders import bare_model

TOKENIZER = GPT2_TOKENIZER.for_prompts()


@pytest.fixture
def model(tmp_path):
    bare_model(tmp_path / "model")
    return tmp_path / "model"


def script(monkeypatch, text):
    """Let every model write `text`; return the list that gets the prompts which it reads."""
    prompts = []

    def generate(_model, prompt, _n, **_options):
        prompts.append(TOKENIZER.decode(prompt.tolist()).decode())
        return TOKENIZER.encode(text).tolist()

    monkeypatch.setattr(sampling, "generate", generate)
    return prompts


def chat(model, *flags):
    return main(["sample", "--model", str(model), "--chat", *flags])


@pytest.mark.parametrize(
    ("pieces", "expected"),
    [
        (["a<", "e", "nd>b", "c"], ["a", "", ""]),
        (["a<", "e", "x", "<"], ["a", "", "<ex", "", "<"]),
        (["<<end>!"], ["<"]),
        (["a!<end>"], ["a"]),
    ],
)
def test_only_what_may_begin_a_stop_is_held_back(pieces, expected):
    assert list(until(pieces, ["<end>", "!", ""])) == expected


def test_a_template_that_rejects_the_trial_conversation_has_no_stops():
    assert stops_of(ChatTemplate("{{ raise_exception('a system message is needed') }}")) == []


@pytest.mark.slow
def test_the_model_reads_its_template_and_only_its_answer_is_returned(model, monkeypatch):
    (model / "chat_template.jinja").write_text(CHATML)
    prompts = script(monkeypatch, "So, 猫.\n\nUser: yes<|im_end|>\n<|endoftext|>")
    assert fedgpt2.sample(model, "Why?", chat=True, system="Be brief.") == "So, 猫.\n\nUser: yes"
    turns = "<|im_start|>system\nBe brief.<|im_end|>\n<|im_start|>user\nWhy?<|im_end|>\n"
    assert prompts == [f"{turns}<|im_start|>assistant\n"]


@pytest.mark.slow
@pytest.mark.parametrize("exported", [pytest.param(False, marks=pytest.mark.slow(ci=False)), True])
def test_a_conversation_in_a_terminal_keeps_its_turns(model, monkeypatch, capsys, exported):
    if exported:
        (model / "chat_template.jinja").write_text(PLAIN.source)
    prompts = script(monkeypatch, " So.\n\nUser: invented")
    monkeypatch.setattr(sys, "stdin", io.StringIO("Why?\nHow?\n"))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert chat(model) == 0
    assert prompts[-1] == "<|endoftext|>User: Why?\n\nAssistant: So.\n\nUser: How?\n\nAssistant:"
    printed = capsys.readouterr()
    assert printed.out.count("> So.\n") == 2
    assert "invented" not in printed.out
    assert ("no chat template" in printed.err) != exported


@pytest.mark.slow
def test_commands_do_not_reach_the_model(model, monkeypatch, capsys):
    prompts = script(monkeypatch, " So.")
    monkeypatch.setattr(sys, "stdin", io.StringIO("Why?\n/help\n/NEW\n/etc is what?\n/exit\nHow?\n"))
    for stream in (sys.stdin, sys.stdout):
        monkeypatch.setattr(stream, "isatty", lambda: True)
    assert chat(model) == 0
    assert prompts == [f"<|endoftext|>User: {question}\n\nAssistant:" for question in ("Why?", "/etc is what?")]
    assert "/exit" in capsys.readouterr().out


@pytest.mark.slow
def test_a_hostile_template_is_refused_and_the_advice_works(model, capsys):
    (model / "chat_template.jinja").write_text(LOOPING)
    assert chat(model, "--prompt", "Why?") == 1
    (line,) = capsys.readouterr().err.splitlines()
    assert "too much time" in line
    assert "an empty one" in line
    (model / "chat_template.jinja").write_text("")
    assert chat(model, "--prompt", "Why?", "--tokens", "2") == 0


@pytest.mark.parametrize(("flags", "advice"), [("--chat", "give --prompt"), ("--system Hello", "add --chat")])
def test_wrong_usage(model, capsys, flags, advice):
    assert main(["sample", "--model", str(model), *flags.split()]) == 2
    assert advice in capsys.readouterr().err
