"""Parse a command line into a settings dataclass.

A value comes from the first of these that sets it: flag, environment, file (`--config`), profile (`--codec.profile`),
default. The first three give text, which `Flag.read` converts. This module does not import torch, numpy or bittensor,
so that `--help` and errors appear at once.
"""

import argparse
import os
import tomllib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

from fedgpt2.cli.commands import COMMANDS
from fedgpt2.cli.help import HELP_ALL, HELP_FLAGS, help_text, suggestion
from fedgpt2.cli.profiles import profile_values
from fedgpt2.config import path_of
from fedgpt2.config.flags import ENV_PREFIX, KINDS, Flag, flags_of, replace_values, variable
from fedgpt2.errors import UsageError

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

__all__ = ["parse"]

S = TypeVar("S", bound="DataclassInstance")

_NO_SETTINGS = {f"{ENV_PREFIX}_CONFIG", f"{ENV_PREFIX}_WRITE_GOLDEN"}  # path of the --config file; switch for tests
_SHARING = ("miner", "validator", "simulate")  # commands that can share one file of settings


def parse(defaults: S, argv: Sequence[str], *, prog: str, about: str = "", example: str = "") -> S:
    """Return `defaults`, updated by `--codec.profile`, `--config FILE`, the environment and `argv`, in this order.

    Raises UsageError for an unknown or abbreviated flag, a value of the wrong type or out of range, and a file that
    cannot be read. `--help` and `--help-all` print `about`, `example` and the flags, and raise SystemExit(0).
    """
    flags = flags_of(defaults)
    if HELP_FLAGS.intersection(argv):
        print(help_text(flags, prog=prog, about=about, example=example, everything=HELP_ALL in argv))
        raise SystemExit(0)
    words = _split(flags, argv)
    file = words.pop("config", os.environ.get(f"{ENV_PREFIX}_CONFIG"))
    values = {} if file is None else _from_file(file, flags)
    values |= _from_environment(flags)
    values |= {flag.key: flag.read(words[flag.key], flag.name) for flag in flags if flag.key in words}
    return replace_values(defaults, {**profile_values(replace_values(defaults, values)), **values})


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(message.removeprefix("argument "))


def _split(flags: Sequence[Flag], argv: Sequence[str]) -> dict[str, str]:
    """Return `Flag.key` -> text for the flags in `argv`. Raises UsageError for a word that belongs to no flag."""
    parser = _Parser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    parser.add_argument("--config")
    for flag in flags:
        options: dict[str, Any] = {"nargs": "+", "action": "extend"} if flag.many else {}
        if flag.kind is bool:
            options = {"nargs": "?", "const": "true"}
        parser.add_argument(flag.name, dest=flag.key, **options)
    given, unknown = parser.parse_known_args(argv)
    if unknown:
        raise UsageError(_unknown(unknown, flags))
    return {key: " ".join(text) if isinstance(text, list) else text for key, text in vars(given).items()}


def _unknown(words: Sequence[str], flags: Sequence[Flag]) -> str:
    name = next((word.partition("=")[0] for word in words if word.startswith("-")), None)
    if name is None:
        return f"unexpected argument {words[0]!r}"
    hint = suggestion(name, [flag.name for flag in flags] + ["--config", "--help", HELP_ALL])
    owners = [command for command, flags in _flags_of(COMMANDS) if name in {flag.name for flag in flags}]
    if owners and not hint:
        hint = f"; it is a setting of fedgpt2 {owners[0]}"
    return f"unknown flag {name}{hint}"


def _from_environment(flags: Sequence[Flag]) -> dict[str, Any]:
    """Return the values of FEDGPT2_ variables. Raises UsageError for a variable that no command knows."""
    known = {variable(key): flag for flag in flags for key in flag.keys}
    given = {name: text for name, text in os.environ.items() if name.startswith(f"{ENV_PREFIX}_")}
    for name in sorted(given.keys() - known - _NO_SETTINGS):
        if name not in {variable(key) for _, flags in _flags_of(COMMANDS) for flag in flags for key in flag.keys}:
            raise UsageError(f"environment: unknown setting {name}{suggestion(name, known)}")
    return {known[name].key: known[name].read(text, name) for name, text in given.items() if name in known}


def _from_file(file: str, flags: Sequence[Flag]) -> dict[str, Any]:
    """Return the values from a TOML file. Settings of the other commands that can share it are ignored.

    Raises UsageError if the file cannot be read, is not TOML, or has an unknown setting or a value of another type.
    """
    try:
        table = tomllib.loads(path_of("--config", file).read_text(encoding="utf-8"))
    except OSError as error:
        raise UsageError(f"--config {file}: {error.strerror or error}") from error
    except ValueError as error:  # includes UnicodeDecodeError
        raise UsageError(f"--config {file}: not TOML: {error}") from error
    known = {key: flag for flag in flags for key in flag.keys}
    others = {key for _, flags in _flags_of(_SHARING) for flag in flags for key in flag.keys}
    values = {}
    for key, value in _flatten(table):
        if key in known:
            flag, source = known[key], f"{file}: {key} ="
            values[flag.key] = flag.read(_text(flag, value, source), source)
        elif key not in others:
            raise UsageError(f"{file}: unknown setting {key}{suggestion(key, known.keys() | others)}")
    return values


def _flatten(table: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for name, value in table.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, value


def _text(flag: Flag, value: object, source: str) -> str:
    """Convert a value of a TOML file to text. Raises UsageError if its type is not that of the setting."""
    values = value if flag.many and isinstance(value, list) else [value]
    # a list of texts may also contain integers, such as the ports in `axons`
    allowed = (str, int) if flag.many or flag.suffixes else (int, float) if flag.kind is float else (flag.kind,)
    for each in values:
        if type(each) not in allowed and each != "auto":
            raise UsageError(f"{source} {each}: not {KINDS[flag.kind]}")
    return " ".join(map(str, values))


def _flags_of(commands: Iterable[str]) -> Iterator[tuple[str, tuple[Flag, ...]]]:
    for name in commands:
        yield name, flags_of(COMMANDS[name].settings)
