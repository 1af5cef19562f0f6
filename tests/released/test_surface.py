"""Every command, flag and documented Python name of a released commit (`surface-COMMIT.txt`) still exists."""

import dataclasses
import inspect
import json
import os
import pkgutil
from pathlib import Path

import pytest

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.parsing import parse
from fedgpt2.config.flags import variable
from fedgpt2.errors import UsageError

SURFACES = sorted(Path(__file__).parent.glob("surface-*.txt"))

each_surface = pytest.mark.parametrize("surface", SURFACES, ids=lambda path: path.stem)


def entries(surface, kind):
    found = [words[1:] for words in map(str.split, surface.read_text().splitlines()) if words[0] == kind]
    assert found
    return found


@each_surface
def test_its_commands_exist(surface):
    for words in entries(surface, "command"):
        assert any(name.split()[: len(words)] == words for name in COMMANDS), words


def unknown(defaults, argv):
    """Whether a name is refused. A value may be, since the same one is tried for every setting."""
    try:
        parse(defaults, argv, prog="")
    except UsageError as error:
        return "unknown" in str(error)
    return False


@pytest.mark.slow
def test_their_settings_are_accepted_as_flags_variables_and_keys(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in [name for name in os.environ if name.startswith("FEDGPT2_")]:
        monkeypatch.delenv(name)
    flags = {tuple(words) for surface in SURFACES for words in entries(surface, "flag")}
    for *command, flag in sorted(flags):
        defaults, key = COMMANDS[" ".join(command)].settings, flag.removeprefix("--")
        assert not unknown(defaults, [flag, "1"]), (command, flag)
        Path("settings.toml").write_text(f"{key} = {json.dumps('1')}")
        assert not unknown(defaults, ["--config", "settings.toml"]), (command, key)
        with monkeypatch.context() as patched:
            patched.setenv(variable(key), "1")
            assert not unknown(defaults, []), (command, variable(key))
    assert unknown(defaults, ["--never.existed", "1"])


@each_surface
def test_its_python_names_exist(surface):
    for (entry,) in entries(surface, "python"):
        name, _, argument = entry.removesuffix(")").partition("(")
        owner, _, attribute = name.rpartition(".")
        holder = pkgutil.resolve_name(owner)
        if dataclasses.is_dataclass(holder) and attribute in holder.__dataclass_fields__:
            continue
        thing = pkgutil.resolve_name(name)
        assert not argument or argument in inspect.signature(thing).parameters, entry
