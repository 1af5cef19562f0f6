"""Read and write the JSON files of a model's folder."""

import json
from pathlib import Path
from typing import TypeVar

import msgspec

from fedgpt2.errors import UsageError

__all__ = ["read_json", "to_json"]

T = TypeVar("T")


def read_json(file: Path, kind: type[T]) -> T | None:
    """Read a file as a value of the type `kind`; None if it is missing. Raises UsageError if it is something else."""
    try:
        return msgspec.convert(json.loads(file.read_bytes()), kind, str_keys=True)  # `json` knows BOMs and UTF-16
    except FileNotFoundError:
        return None
    except (OSError, ValueError, RecursionError, msgspec.ValidationError) as error:
        raise UsageError(f"{file} cannot be read: {error}") from error


def to_json(value: object) -> str:
    """Return the content of a JSON file that people read."""
    return json.dumps(value, indent=2, sort_keys=True, ensure_ascii=False) + "\n"
