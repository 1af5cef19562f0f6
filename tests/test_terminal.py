"""Advised commands survive the error line, a shell and the parser; users' text cannot control the terminal."""

from pathlib import Path

import pytest

from fedgpt2.cli.main import reported
from fedgpt2.cli.parsing import parse
from fedgpt2.config.network import InviteSettings
from fedgpt2.errors import UsageError
from fedgpt2.terminal import escaped, one_line, shell_command, shell_flags
from tests.support.pasting import AWKWARD, pasted


@pytest.mark.parametrize("value", [*AWKWARD, "", "--help", "a=b", " edge ", "latin\udce9", "\u202eright", "名 前"])
def test_a_value_arrives_through_the_error_line_a_shell_and_the_parser(value, capsys):
    def fail():
        raise UsageError(f"enter: {shell_command('fedgpt2 invite', {'--note': value, '--list': True})}")

    reported("fedgpt2", fail)
    (line,) = capsys.readouterr().err.splitlines()
    program, command, *flags = pasted(line.partition("enter: ")[2])
    settings = parse(InviteSettings(), flags, prog="fedgpt2 invite")

    assert (program, command) == ("fedgpt2", "invite")
    assert settings.note == value
    assert settings.list
    assert escaped(line) == line


@pytest.mark.parametrize("values", [("1", "2"), ("1", "-x"), ()])
def test_a_list_arrives_whole(values):
    flags = pasted(f"--list {shell_flags({'--withdraw': values})}")
    assert parse(InviteSettings(), flags, prog="fedgpt2 invite").withdraw == values


def test_plain_commands_have_no_quotes_and_no_unset_flags():
    flags = {"--model": Path("runs/a"), "--chat": False, "--system": None, "--seed": 0}
    assert shell_command("fedgpt2 sample", flags, {}) == "fedgpt2 sample --model runs/a --seed 0"


def test_a_path_with_a_dash_stays_an_argument():
    assert pasted(shell_command("chmod 600", Path("-my key"))) == ["chmod", "600", "./-my key"]


def test_control_characters_are_shown_and_all_scripts_stay():
    assert escaped("\x1b]0;a\x07\x9b\r\u202e\udcff") == r"\x1b]0;a\x07\x9b\r\u202e\udcff"
    assert escaped("a\n\tb\r", keep="\n\t") == "a\n\tb\\r"
    ordinary = "می\u200cشود 名\u3000前 Prix\u00a0: C:\\data"
    assert escaped(ordinary) == ordinary


def test_one_line_joins_lines_and_keeps_the_spaces_in_them():
    assert one_line("failed:\r\n\n\t'a  b'\x1b\n") == r"failed: 'a  b'\x1b"
