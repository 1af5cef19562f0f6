"""What a document keeps of the columns of its record that are not read. No I/O."""

import math
from collections.abc import Container
from typing import Any

from fedgpt2.data.formats.record_values import Record, as_text

_MOST_NUMBERS = 64  # in a list; a longer one is an embedding, or the ids of tokens
_MOST_BYTES = 64  # of the longest hashes; a picture has more


def others_of(record: Record, read: Container[str]) -> dict[str, Any]:
    """Return the values that are not `read`, as JSON has them, without those that are missing or `is_bulk`.

    >>> others_of({"text": "Hi", "id": b"\\x07", "n": 2.0, "note": "", "image": bytes(99)}, ["text"])
    {'id': '07', 'n': 2}
    """
    others = {}
    for name, value in record.items():
        if name not in read and value != "" and (plain := value if type(value) is str else _plain(value)) is not None:
            others[name] = plain
    return others


def is_bulk(value: object) -> bool:
    """Whether a value is a file, such as a picture, or a long list of numbers."""
    if isinstance(value, list):
        return len(value) > _MOST_NUMBERS and isinstance(value[0], int | float)
    return isinstance(value, bytes) and len(value) > _MOST_BYTES


def _plain(value: object) -> object:
    if value is None or isinstance(value, str | int):
        return value
    if isinstance(value, float):  # tables store whole numbers as floats if a cell is empty
        return int(value) if value.is_integer() else value if math.isfinite(value) else None
    if is_bulk(value):
        return None
    if isinstance(value, dict):
        return {str(key): plain for key, each in value.items() if (plain := _plain(each)) is not None}
    if isinstance(value, list | tuple):
        return [*map(_plain, value)]
    return value.hex() if isinstance(value, bytes) else as_text(value)
