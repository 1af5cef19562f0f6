"""Read a TOML file as editors save it. An error names the line, the cause and, if possible, the corrected line."""

import json
import re
import tomllib
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from fedgpt2.errors import LINE_LENGTH, UsageError, printable

__all__ = ["read_toml"]

_MOST_BYTES = 1 << 20
_SHOWN = 100  # characters of a line
_MAX_DEPTH = 50  # of tables and lists; settings need 3
_KEY_PART = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_LONG_KEY = re.compile(rf"(?:\.[ \t]*+{_KEY_PART}[ \t]*+){{{_MAX_DEPTH},}}+(?P<end>[=\]])?")
_KEY = r"\s*[\w.-]+\s*"
_QUOTES = str.maketrans("\u201c\u201d\u201e\u00ab\u00bb\u2018\u2019\u201a", '"""""\'\'\'')
_SWITCHES = {"true": "true", "yes": "true", "false": "false", "no": "false"}  # "off" names a rule


def read_toml(path: Path, name: str) -> dict[str, Any]:
    """Read a file in UTF-8, UTF-16 or UTF-32, with any line ends. Raises UsageError; its message starts with `name`."""
    try:
        with path.open("rb") as file:
            raw = file.read(_MOST_BYTES + 1)
    except OSError as error:
        raise UsageError(f"{name}: {error.strerror or error}") from error
    if len(raw) > _MOST_BYTES:
        raise UsageError(f"{name}: not a file of settings: it is larger than {_MOST_BYTES >> 20} MiB")
    try:
        lines = re.split(r"\r\n?|\n", raw.decode(json.detect_encoding(raw)))
    except UnicodeDecodeError as error:
        number = raw.count(b"\n", 0, error.start) + 1
        raise UsageError(f"{name}: not TOML: line {number} has another encoding; save it in UTF-8") from error
    text = "\n".join(lines)
    too_deep = f"{name}: not a file of settings: it is nested more than {_MAX_DEPTH} levels deep"
    if any(found["end"] for found in _LONG_KEY.finditer(text)):  # tomllib's time and memory grow with its square
        raise UsageError(too_deep)
    try:
        table = tomllib.loads(text)
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{name}: not TOML: {_explain(lines, error)}") from error
    if _is_deeper(table, _MAX_DEPTH):
        raise UsageError(too_deep)
    return table


def _is_deeper(value: object, levels: int) -> bool:
    """Whether a value has more than so many levels of tables and lists."""
    if not isinstance(value, dict | list):
        return False
    items = value.values() if isinstance(value, dict) else value
    return not levels or any(_is_deeper(item, levels - 1) for item in items)


def _explain(lines: Sequence[str], error: Exception) -> str:
    if not isinstance(error, tomllib.TOMLDecodeError):
        return str(error)
    at = _place(lines, error)
    where, cause = f"line {at + 1}", str(error).partition(" (at ")[0]
    if cause.startswith("Cannot") and lines[at].lstrip(" [").startswith("axons"):  # both a setting and a table
        cause = "an earlier line has used the name axons; put all under one heading [axons], the miners as addresses"
    elif "twice" in cause or "namespace" in cause:
        cause = "an earlier heading or dotted key has begun this table; put its settings in one place"
    elif "overwrite" in cause:
        cause = "an earlier line has given this name a value; remove one of the two"
    else:
        for mistake, correct in _MISTAKES:
            if _passes([*lines[:at], corrected := correct(lines[at]), *lines[at + 1 :]], at):
                return f"{where}: {mistake}; write: {corrected.strip()[:LINE_LENGTH]}"
    return f"{where}, {printable(lines[at].strip()[:_SHOWN])}: {cause}"


def _place(lines: Sequence[str], error: tomllib.TOMLDecodeError) -> int:
    """Return the index of the line with the error; for one at the end of the file, that of the last line with text."""
    found = re.search(r"at line (\d+), column \d+\)$", str(error))
    return int(found[1]) - 1 if found else max((i for i, line in enumerate(lines) if line.strip()), default=0)


def _passes(lines: Sequence[str], at: int) -> bool:
    """Whether the lines are TOML at least up to the one with the index `at`."""
    try:
        tomllib.loads("\n".join(lines))
    except tomllib.TOMLDecodeError as error:
        return _place(lines, error) > at
    except (ValueError, RecursionError):
        return False
    return True


def _with_value(line: str, change: Callable[[str], str]) -> str:
    found = re.fullmatch(rf"({_KEY}=\s*)([^#]*[^#\s])(\s*(?:#.*)?)", line)
    return f"{found[1]}{change(found[2])}{found[3]}" if found else line


def _switch(value: str) -> str:
    return _SWITCHES.get(value.lower(), value)


def _number(value: str) -> str:
    """Correct `1,000`, `0,5` and `.5`."""
    if re.fullmatch(r"[1-9]\d{0,2}([, ]\d{3})+", value):
        return re.sub("[, ]", "_", value)
    return re.sub(r"^\.", "0.", value.replace(",", ".")) if re.fullmatch(r"\d*[.,]\d+(e-?\d+)?", value) else value


def _quoted(value: str) -> str:
    return value if re.search(r"^[\[{]|['\"]", value) else json.dumps(value, ensure_ascii=False)


def _assignment(line: str) -> str:
    """Correct `key: value`, `--key value` and `--key=value`."""
    assignment = re.sub(r"^\s*(?:--)?(\w[\w.]*)(?:\s*[:=]\s*|\s+)(?=[^\s=:])", r"\1 = ", line)
    return assignment if _passes([assignment], 0) else _with_value(assignment, _quoted)


# The cause of an error, and how to correct a line that has it. The first correction that helps is shown.
_MISTAKES: Sequence[tuple[str, Callable[[str], str]]] = (
    ("typographic quotes", lambda line: line.translate(_QUOTES)),
    ("an invisible character", lambda line: "".join(each if each.isprintable() else " " for each in line)),
    ("a backslash begins an escape sequence", lambda line: re.sub(r"\\+", "/", line)),
    ("a comment begins with #", lambda line: re.sub(r"(^|\s)(;|//)", r"\1#", line, count=1)),
    ("a switch is true or false", lambda line: _with_value(line, _switch)),
    ("a number has a decimal point, and _ between thousands", lambda line: _with_value(line, _number)),
    ("text needs quotes", lambda line: _with_value(line, _quoted)),
    ("the closing quote is missing", lambda line: _with_value(line, lambda value: value + value[0])),
    ("a setting has the form name = value", _assignment),
)
