"""Parse a command line into a settings dataclass.

This module does not import torch, numpy or bittensor, so that `--help` and errors appear at once.
"""

import argparse
import os
import sys
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar, cast

from fedgpt2.api.settings import configure
from fedgpt2.cli.commands import COMMANDS, HELP_ALL, HELP_FLAGS
from fedgpt2.cli.help_text import help_text
from fedgpt2.config.flags import ENV_PREFIX, Flag, flags_of, suggestion, variable
from fedgpt2.config.sources import FILE_VARIABLE
from fedgpt2.errors import UsageError
from fedgpt2.protocol.identity.invitation_links import without_secret
from fedgpt2.terminal import escaped

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

    from fedgpt2.setting_fields import Settings


S = TypeVar("S", bound="DataclassInstance")

_NO_SETTINGS = {FILE_VARIABLE, f"{ENV_PREFIX}_WRITE_GOLDEN"}  # the second is a switch for tests


def parse(
    defaults: S,
    argv: Sequence[str],
    *,
    prog: str,
    about: str = "",
    example: str = "",
    shown: str = "",
    tolerated: "DataclassInstance | None" = None,
) -> S:
    """Return `defaults`, updated by `--config FILE`, the environment and `argv`, in this order.

    Raises UsageError for an unknown or abbreviated flag, a value of the wrong type or out of range, and a file that
    cannot be read. `--help` and `--help-all` print `about`, `example` and the flags, and raise SystemExit(0).
    `shown` and `tolerated`: see `Command`.
    """
    flags = flags_of(defaults)
    if HELP_FLAGS.intersection(argv):
        full = HELP_ALL in argv
        print(help_text(flags, prog=prog, about=about, example=example, everything=full, shown=shown))
        raise SystemExit(0)
    words, unknown = _split(flags, argv)
    if unknown and tolerated:
        idle, unknown = _split(flags_of(tolerated), unknown)
        if not unknown:
            print(f"{prog} does not depend on {', '.join(f'--{key}' for key in idle)}", file=sys.stderr)
    if unknown:
        raise UsageError(_unknown(unknown, flags))
    _check_environment(flags)
    given = {}
    for flag in filter(lambda flag: flag.key in words, flags):
        values = words[flag.key]
        given[flag.key] = flag.read_list(values) if flag.many else flag.read(values[-1], flag.name)
        if line := _dropped_notice(flag, values):
            print(escaped(line), file=sys.stderr)
    file = words["config"][-1] if "config" in words else None
    return configure(defaults, given, file, [cast("Settings", COMMANDS["simulate"].settings)])


def take_arguments(defaults: "DataclassInstance", argv: Sequence[str], count: int) -> tuple[list[str], list[str]]:
    """Divide `argv` into at most `count` positional arguments, before or after the flags, and the other words."""
    rest = list(argv)
    if not count or not rest or not rest[0].startswith("--"):
        return rest[:count], rest[count:]
    _, unknown = _split(flags_of(defaults), argv)
    if any(word.startswith("-") for word in unknown):
        return [], rest  # `parse` names the unknown flag
    last_first = rest[::-1]  # an earlier equal word is a flag's value
    for word in unknown[:count]:
        last_first.remove(word)
    return unknown[:count], last_first[::-1]


class _Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        raise UsageError(message.removeprefix("argument "))


def _split(flags: Sequence[Flag], argv: Sequence[str]) -> tuple[dict[str, list[str]], list[str]]:
    """Return `Flag.key` -> values for the flags in `argv`, and the words that belong to no flag."""
    parser = _Parser(add_help=False, allow_abbrev=False, argument_default=argparse.SUPPRESS)
    parser.add_argument("--config", action="append")
    typed = {word.partition("=")[0] for word in argv}
    for flag in flags:
        if flag.name not in typed:  # declaring all would take most of the time
            continue
        options: dict[str, Any] = {"nargs": "+", "action": "extend"} if flag.many else {"action": "append"}
        if flag.kind is bool:
            options |= {"nargs": "?", "const": "true"}
        parser.add_argument(flag.name, dest=flag.key, **options)
    given, unknown = parser.parse_known_args(argv)
    return vars(given), unknown


def _dropped_notice(flag: Flag, values: Sequence[str]) -> str | None:
    """Name the values of a repeated flag that have no effect, if it chooses text. As usual, the last value counts."""
    *earlier, last = values
    dropped = [value for value in dict.fromkeys(earlier) if value != last]
    if flag.group != "data" or flag.kind is not str or flag.many or not dropped:
        return None
    several = "; for several files, name their folder or a quoted glob" if flag.key == "data.source" else ""
    return f"{flag.name} takes one value: {last} is used, and nothing of {', '.join(dropped)}{several}"


def _unknown(words: Sequence[str], flags: Sequence[Flag]) -> str:
    name = next((word.partition("=")[0] for word in words if word.startswith("-")), None)
    if name is None:
        return f"unexpected argument {without_secret(words[0])!r}"
    hint = suggestion(name, [flag.name for flag in flags] + ["--config", "--help", HELP_ALL])
    owners = [command for command, each in COMMANDS.items() if name in {flag.name for flag in flags_of(each.settings)}]
    if name == "--data.own" and any(flag.key == "data.sites" for flag in flags):
        hint = "; it is for fedgpt2 join, and here --data.source names this machine's data, with --data.sites N"
    elif owners and not hint:
        hint = f"; it is a setting of fedgpt2 {owners[0]}"
    return f"unknown flag {name}{hint}"


def _check_environment(flags: Sequence[Flag]) -> None:
    """Raise UsageError for a FEDGPT2_ variable that no command knows."""
    given = {name for name in os.environ if name.startswith(f"{ENV_PREFIX}_")}
    for name in sorted(given - {*_variables(flags)} - _NO_SETTINGS):
        if not any(name in _variables(flags_of(command.settings)) for command in COMMANDS.values()):
            hint = suggestion(name, _variables(flags))
            raise UsageError(f"environment: unknown setting {name}{hint}")


def _variables(flags: Sequence[Flag]) -> Iterator[str]:
    return (variable(key) for flag in flags for key in flag.keys)
