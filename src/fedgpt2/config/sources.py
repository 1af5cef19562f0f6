"""Read the values of settings from the environment, a TOML file or Python objects; `Flag.read` checks them all.

Each function returns `Flag.key` -> value, for the settings that its source gives.
"""

import dataclasses
import json
import os
from collections.abc import Collection, Iterator, Mapping, Sequence
from numbers import Integral, Real
from typing import Any

from fedgpt2.config.flags import ENV_PREFIX, KINDS, Flag, suggestion, values_of, variable
from fedgpt2.config.toml_file import read_toml
from fedgpt2.errors import UsageError
from fedgpt2.setting_fields import Auto, path_of

FILE_VARIABLE = f"{ENV_PREFIX}_CONFIG"  # names a file as `--config` does
_FREE_TEXT = (
    "data.question",
    "data.answer",
    "prompt",
)  # the settings that may have several lines


def from_environment(flags: Sequence[Flag]) -> dict[str, Any]:
    """Read the variables of these settings, such as FEDGPT2_ROUND__DEADLINE. Raises UsageError for a wrong value."""
    known = {variable(key): flag for flag in flags for key in flag.keys}
    return {known[name].key: known[name].read(text, name) for name, text in os.environ.items() if name in known}


def from_file(file: str, flags: Sequence[Flag], ignored: Collection[str] = ()) -> dict[str, Any]:
    """Read a TOML file. `ignored`: the keys of other programs that may share it.

    Raises UsageError if the file cannot be read, is not TOML, or has an unknown setting or a wrong value.
    """
    return from_table(read_toml(path_of("--config", file), f"--config {file}"), flags, f"{file}: ", ignored)


def from_table(
    table: Mapping[str, object], flags: Sequence[Flag], source: str = "", ignored: Collection[str] = ()
) -> dict[str, Any]:
    """Read `{"rounds": 5, "round": {"deadline": 30}}`. A group may also be an object, such as `Round(deadline=30)`.

    Raises UsageError for an unknown setting or a wrong value; its message starts with `source`.
    """
    known = {key: flag for flag in flags for key in flag.keys}
    values = {}
    for key, value in _flatten(table):
        if source and key in known:
            _check_entry(known[key], value, f"{source}{key}", repeated=known[key].key in values)
        if key in known:
            values[known[key].key] = _read(known[key], value, f"{source}{key} =")
        elif not source and (member := next((each for each in known if each.startswith(f"{key}.")), None)):
            raise UsageError(f"{key} is a group of settings: write {key}={{{member.partition('.')[2]!r}: ...}}")
        elif key not in ignored:
            raise UsageError(f"{source}unknown setting {key}{_meant(key, [*known, *ignored], in_file=bool(source))}")
    return values


def _meant(key: str, keys: Collection[str], *, in_file: bool) -> str:
    """Return a hint at the setting that an unknown `key` may stand for; empty if there is none."""
    table, _, rest = key.partition(".")
    if in_file and rest in keys:
        return f"; if you mean {rest}, move it above the first heading, because [{table}] lasts until the next one"
    return suggestion(key.lower().lstrip("-"), keys)


def _check_entry(flag: Flag, value: object, name: str, *, repeated: bool) -> None:
    """Raise UsageError for mistakes in a file that are valid TOML, with the corrected value."""
    if repeated:
        raise UsageError(f"{name} is given twice; remove one of the two")
    if flag.many:
        return
    if flag.kind is str and isinstance(value, str) and flag.key not in _FREE_TEXT and min(value, default=" ") < " ":
        path = json.dumps(value, ensure_ascii=False).replace("\\\\", "/").replace("\\", "/")
        raise UsageError(f"{name} has a control character, since a backslash begins an escape sequence; write: {path}")
    if not _fits(flag, value) and (corrected := _converted(flag, value)):
        raise UsageError(f"{name} = {json.dumps(value, default=str)}: not {KINDS[flag.kind]}; write: {corrected}")


def _converted(flag: Flag, value: object) -> str:
    """Return, in TOML, the value of the setting's type that `value` stands for; empty if there is none."""
    if isinstance(value, list):
        return ""
    whole = isinstance(value, float) and value.is_integer() and flag.kind is int
    try:
        return json.dumps(flag.read(f"{value:.0f}" if whole else str(value), ""))
    except UsageError:
        return ""


def _flatten(table: Mapping[str, object], prefix: str = "") -> Iterator[tuple[str, object]]:
    for name, value in table.items():
        if isinstance(value, Mapping):
            yield from _flatten(value, f"{prefix}{name}.")
        elif dataclasses.is_dataclass(value) and not isinstance(value, type | os.PathLike):  # a run is a path
            yield from values_of(value, f"{prefix}{name}.").items()
        else:
            yield prefix + name, value


def _read(flag: Flag, value: object, source: str) -> object:
    """Return `value` with the type of the setting. Raises UsageError if it has another type or is out of range."""
    if isinstance(value, Auto):
        return value
    values = value if flag.many and isinstance(value, list | tuple) else [value]
    for each in values:
        if not _fits(flag, each):
            raise UsageError(f"{source} {each}: not {KINDS[flag.kind]}")
    texts = [os.fsdecode(each) if isinstance(each, os.PathLike) else str(each) for each in values]
    return flag.read_list(texts) if flag.many else flag.read(texts[0], source)


def _fits(flag: Flag, value: object) -> bool:
    if isinstance(value, bool) or flag.kind is bool:
        return type(value) is flag.kind
    if flag.paths and isinstance(value, os.PathLike):
        return True
    if flag.many or flag.suffixes:  # the ports in `axons`; "2.5B"
        return isinstance(value, str | Integral)
    if flag.numeric:
        return isinstance(value, str | Real)
    kinds = {str: (str, os.PathLike), int: (Integral,), float: (Real,)}[flag.kind]
    return isinstance(value, kinds) or value == "auto"
