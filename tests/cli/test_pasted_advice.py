"""Advice is taken from the output, given to a shell and run, with paths and names that need quotes."""

import io
import json
import re

import pytest
from rich.console import Console

from fedgpt2.cli.main import main
from fedgpt2.config import DataSource
from fedgpt2.data.sources import open_source
from fedgpt2.errors import UnreadableTextError
from fedgpt2.reporting.observe.console import Live
from fedgpt2.reporting.observe.lines import Lines
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.run.invitations import changing, read_invitations
from tests.support.pasting import AWKWARD, pasted

PROSE = "the baker carries a lamp under the old mill, and finds the quiet road number {}"
CLEAR = "\x1b[2J\x1b]0;title\x07"


@pytest.fixture(autouse=True)
def _in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def advised(pattern, text):
    """Return the words of the advice that the pattern's group finds."""
    return pasted(re.search(pattern, text, re.MULTILINE)[1])


def write_records(path, names):
    records = [{name: f"{place} {PROSE.format(row)}" for place, name in enumerate(names)} for row in range(200)]
    path.write_text("".join(json.dumps(record) + "\n" for record in records))


@pytest.mark.parametrize("name", AWKWARD)
def test_the_advised_withdrawal_ends_that_link_and_none_of_another_run(tmp_path, capsys, name):
    for run in (name, "runs/default"):
        (tmp_path / run).mkdir(parents=True)
        with changing(tmp_path / run) as invitations:
            invitations.hotkey = "KEY"
            invitations.place = "127.0.0.1:8089"
        assert main(["invite", f"--run.dir={run}"]) == 0
    capsys.readouterr()

    assert main(["invite", f"--run.dir={name}", "--withdraw", "7"]) == 2
    assert f"--run.dir={name}" in "=".join(advised(r"which fedgpt2 (.*) shows$", capsys.readouterr().err))
    assert main(["invite", f"--run.dir={name}"]) == 0
    assert main(advised(r"; fedgpt2 (.*) ends it$", capsys.readouterr().err)) == 0

    assert [link.withdrawn for link in read_invitations(tmp_path / name).links] == [False, True]
    assert not any(link.withdrawn for link in read_invitations(tmp_path / "runs/default").links)


@pytest.mark.parametrize("name", AWKWARD)
def test_the_advised_command_creates_the_missing_hotkey(tmp_path, capsys, name):
    assert main(["promote", "--validator", "1", f"--wallet.path={name}", "--wallet.name=-a  b"]) == 2
    assert main(advised(r"create it with: fedgpt2 (.*)$", capsys.readouterr().err)) == 0
    assert (tmp_path / name / "-a  b" / "hotkeys" / "default").is_file()


@pytest.mark.slow
@pytest.mark.parametrize("name", [*AWKWARD, "Well, then", " spaces around "])
def test_the_advised_columns_are_read_as_question_and_answer(tmp_path, capsys, name):
    write_records(tmp_path / "a.jsonl", [f"{name}?question {name}", f"{name}?reply {name}"])
    verify = ["data", "verify", "--model.preset", "tiny", "--data.source", "a.jsonl", "--data.cache", "cache"]

    assert main(verify) == 1
    refusal = capsys.readouterr().err
    assert main([*verify, *advised(r"question and answer with (.*)$", refusal)]) == 0

    printed = capsys.readouterr().out
    assert "conversations of" in printed
    assert "\x1b" not in refusal + printed


@pytest.mark.parametrize("name", ["my  data [v2]", "-what?*"])
def test_the_advised_glob_finds_the_readable_files_of_its_folder(tmp_path, name):
    (tmp_path / name).mkdir()
    (tmp_path / name / "a.png").write_bytes(b"\x89PNG\r\n\x1a\n" + bytes(100))
    write_records(tmp_path / name / "a.jsonl", ["text"])

    with pytest.raises(UnreadableTextError) as refusal:
        open_source(DataSource(source=name, cache="cache"))
    source = "=".join(advised(r"; (--data.source.*) leaves it out", str(refusal.value))).partition("=")[2]

    account = open_source(DataSource(source=source, cache="cache")).header.account
    assert account.trained + account.held_out == 200


def test_the_live_display_prints_a_command_once_and_in_one_piece():
    screen = io.StringIO()
    command = f"fedgpt2 invite --run.dir '{'long  path/' * 8}' --relay off"
    with Live(Console(file=screen, force_terminal=True, width=40)) as live:
        live.notice(f"enter {command}")
        live.notice(f"enter {command}")
    assert screen.getvalue().count(command) == 1


def test_an_error_in_python_shows_control_characters_as_text(tmp_path):
    (tmp_path / "a.jsonl").write_text(json.dumps({CLEAR: 1, "size": 2}) + "\n")
    with pytest.raises(UnreadableTextError, match=r"it has \\x1b\[2J"):
        open_source(DataSource(source="a.jsonl", cache="cache"))


def test_no_screen_of_a_run_obeys_control_characters():
    def show(observer):
        observer.started(RunStart(run_dir=CLEAR, model="tiny", source=CLEAR))
        observer.notice(f"unread: {CLEAR}")
        observer.announce(f"saved in {CLEAR}")
        observer.waiting(f"reading {CLEAR}")

    screen = io.StringIO()
    show(Lines(screen.write))
    with Live(Console(file=screen, force_terminal=True, width=200)) as live:
        show(live)

    assert r"\x1b[2J" in screen.getvalue()
    assert "\x1b[2J" not in screen.getvalue()
    assert "\x1b]" not in screen.getvalue()
