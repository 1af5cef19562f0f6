"""Read a TOML file of settings, within limits."""

import json
import re
import tomllib
from pathlib import Path
from typing import Any

from fedgpt2.errors import UsageError

_MOST_BYTES = 1 << 20
_MAX_DEPTH = 50  # of tables and lists; settings need 3
_KEY_PART = r"""(?:[\w-]++|"(?:[^"\\\n]|\\.)*+"|'[^'\n]*+')"""
_LONG_KEY = re.compile(rf"(?:\.[ \t]*+{_KEY_PART}[ \t]*+){{{_MAX_DEPTH},}}+(?P<end>[=\]])?")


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
        text = re.sub(r"\r\n?", "\n", raw.decode(json.detect_encoding(raw)))
    except UnicodeDecodeError as error:
        number = raw.count(b"\n", 0, error.start) + 1
        raise UsageError(f"{name}: not TOML: line {number} has another encoding; save it in UTF-8") from error
    too_deep = f"{name}: not a file of settings: it is nested more than {_MAX_DEPTH} levels deep"
    if any(found["end"] for found in _LONG_KEY.finditer(text)):  # tomllib's time and memory grow with its square
        raise UsageError(too_deep)
    try:
        table = tomllib.loads(text + "\n")  # so that an error in the last line names it
    except (ValueError, RecursionError) as error:
        raise UsageError(f"{name}: not TOML: {error}; a line has the form name = 1.5 or name = 'text'") from error
    if _is_deeper(table, _MAX_DEPTH):
        raise UsageError(too_deep)
    return table


def _is_deeper(value: object, levels: int) -> bool:
    """Whether a value has more than so many levels of tables and lists."""
    if not isinstance(value, dict | list):
        return False
    items = value.values() if isinstance(value, dict) else value
    return not levels or any(_is_deeper(item, levels - 1) for item in items)
