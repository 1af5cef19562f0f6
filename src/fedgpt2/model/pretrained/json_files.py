"""Read and write the JSON and text files of a model's folder."""

import codecs
import json
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from fedgpt2.errors import UsageError

T = TypeVar("T")

_MOST_BYTES = 1 << 28


def read_json(file: Path, kind: type[T], most_bytes: int = _MOST_BYTES) -> T | None:
    """Read a file as a value of the type `kind`; None if it is missing. Raises UsageError if it is something else."""
    raw = read_bytes(file, most_bytes)
    if raw is None:
        return None
    try:
        return msgspec.convert(json.loads(raw), kind, str_keys=True)  # `json` knows BOMs and UTF-16
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise UsageError(f"{file} cannot be read as JSON: {error}; correct it, or get the file again") from error


def read_text(file: Path, most_bytes: int) -> str | None:
    """Read a file in UTF-8 or UTF-16; None if it is missing. Raises UsageError if it is something else."""
    raw = read_bytes(file, most_bytes)
    if raw is None:
        return None
    try:
        return raw.decode("utf-16" if raw.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig")
    except UnicodeError as error:
        raise UsageError(f"{file} cannot be read: {error}") from error


def read_bytes(file: Path, most_bytes: int) -> bytes | None:
    """Read a file; None if it is missing. Raises UsageError if it is unreadable or too large."""
    try:
        with file.open("rb") as stream:
            raw = stream.read(min(most_bytes, file.stat().st_size) + 1)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise UsageError(f"{file} cannot be read: {error}") from error
    if len(raw) > most_bytes:
        raise UsageError(f"{file} is too large: at most {most_bytes:,} bytes are possible")
    return raw


def to_json(value: object) -> str:
    """Return the content of a JSON file that people read."""
    return json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False) + "\n"


def with_named_floats(config: dict[str, Any]) -> dict[str, Any]:
    """Return a configuration in strict JSON, with {"__float__": "Infinity"} for that number, as transformers does."""
    text = json.dumps(config, ensure_ascii=False).encode(errors="replace")
    return dict(json.loads(text, parse_constant=lambda name: {"__float__": name}))
