"""The documented commands, flags and Python names exist.

`surface.txt` lists them. Whoever removes a line there says in the changelog what to write instead.
"""

import dataclasses
import inspect
import json
import os
import pkgutil
import re
from pathlib import Path

import pytest

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.parsing import parse
from fedgpt2.config.flags import variable
from fedgpt2.errors import UsageError

SURFACE = Path(__file__).with_name("surface.txt")
ROOT = Path(__file__).parents[2]


def entries(kind):
    found = [words[1:] for words in map(str.split, SURFACE.read_text().splitlines()) if words[0] == kind]
    assert found
    return found


def test_the_commands_exist():
    for words in entries("command"):
        assert any(name.split()[: len(words)] == words for name in COMMANDS), words


def unknown(defaults, argv):
    """Whether a name is refused. A value may be, since the same one is tried for every setting."""
    try:
        parse(defaults, argv, prog="")
    except UsageError as error:
        return "unknown" in str(error)
    return False


@pytest.mark.slow
def test_the_settings_are_accepted_as_flags_variables_and_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("FEDGPT2_")]:
        monkeypatch.delenv(name)
    for *command, flag in entries("flag"):
        defaults, key = COMMANDS[" ".join(command)].settings, flag.removeprefix("--")
        assert not unknown(defaults, [flag, "1"]), (command, flag)
        Path("settings.toml").write_text(f"{key} = {json.dumps('1')}")
        assert not unknown(defaults, ["--config", "settings.toml"]), (command, key)
        with monkeypatch.context() as patched:
            patched.setenv(variable(key), "1")
            assert not unknown(defaults, []), (command, variable(key))
    assert unknown(defaults, ["--never.existed", "1"])


def test_the_python_names_exist():
    for (entry,) in entries("python"):
        name, _, argument = entry.removesuffix(")").partition("(")
        owner, _, attribute = name.rpartition(".")
        holder = pkgutil.resolve_name(owner)
        if dataclasses.is_dataclass(holder) and attribute in holder.__dataclass_fields__:
            continue
        thing = pkgutil.resolve_name(name)
        assert not argument or argument in inspect.signature(thing).parameters, entry


def test_the_modules_that_the_manual_and_the_examples_name_exist():
    files = [ROOT / "README.md", *ROOT.glob("docs/*.md"), *ROOT.glob("examples/*.py"), *ROOT.glob("examples/*.ipynb")]
    for file in files:
        for name in re.findall(r"(?:`|from |-m )(fedgpt2(?:\.\w+)+)", file.read_text(encoding="utf-8")):
            if not name.endswith((".tar.gz", ".toml")):
                pkgutil.resolve_name(name)
