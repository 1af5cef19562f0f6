"""The help, the suggestions, and the commands that take the flags of `train` and `join`."""

import json
import re

import pytest

from fedgpt2.cli.commands import COMMANDS, SECTIONS
from fedgpt2.cli.main import main
from fedgpt2.config.flags import flags_of
from tests.support.documents import ROOT
from tests.support.sum_conversations import write_conversations

GUIDES = ("README.md", *(f"docs/{name}.md" for name in ("index", "fine-tune", "lora", "join", "conversations")))


def test_each_command_is_in_a_section_and_shows_only_flags_that_it_has():
    assert sorted(word for words in SECTIONS.values() for word in words) == sorted({n.split()[0] for n in COMMANDS})
    for command in COMMANDS.values():
        assert set(command.shown.split()) <= {flag.key for flag in flags_of(command.settings)}


def test_the_first_screen_fits_a_terminal_of_80_by_24(monkeypatch, capsys):
    monkeypatch.setenv("COLUMNS", "80")
    main(["--help"])
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) < 24 - 1  # the command and the next prompt stay visible too
    assert max(map(len, lines)) <= 80
    assert all(len(line.split()) > 1 for line in lines if line)


@pytest.mark.parametrize("guide", GUIDES)
def test_the_short_help_has_the_flags_of_the_guides(guide, capsys):
    text = (ROOT / guide).read_text(encoding="utf-8").replace("\\\n", " ")
    lines = re.findall(rf"^fedgpt2 ({'|'.join(COMMANDS)}) ([^#\n]*)", text, re.MULTILINE)
    assert lines
    for name, flags in lines:
        main([*name.split(), "--help"])
        listed = re.findall(r"^  (--\S+)", capsys.readouterr().out, re.MULTILINE)
        assert set(re.findall(r"--[\w.]+", flags)) <= set(listed), name


@pytest.mark.parametrize(
    ("typed", "meant"), [("lr", "optimizer.lr"), ("batch_size", "optimizer.batch"), ("seed", "run.seed")]
)
def test_the_flags_of_other_trainers_get_a_suggestion(typed, meant, capsys):
    assert main(["train", f"--{typed}", "1"]) == 2
    assert f"--{meant}?" in capsys.readouterr().err


@pytest.mark.slow
def test_plan_and_doctor_take_a_line_of_train(tmp_path, capsys):
    source = write_conversations(tmp_path / "chats.jsonl", 50)
    line = f"--data.source {source} --model.preset 1x1x8x64 --model.vocabulary 300"
    line += f" --run.dir {tmp_path / 'run'} --data.share"
    lengths = []
    for epochs in ("1", "3"):
        assert main(["plan", "--speeds", "20", "20", "--json", *line.split(), "--epochs", epochs]) == 0
        lengths.append(json.loads(capsys.readouterr().out)["tokens"])
    assert lengths[1] == 3 * lengths[0]
    assert main(["doctor", "train", *line.split(), "--run.threads", "1"]) == 0
    assert "tokens/s" in capsys.readouterr().out
    assert main(["doctor", "train", *line.split(), "--run.threads", "1", "--data.column", "missing"]) == 1
