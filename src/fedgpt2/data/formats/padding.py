"""Undo what a table has done to nested values. No I/O.

A table gives each object of a column the keys of all others, as nulls, and widens the integers of a key to floats if
one row has a fraction. `datasets` and pandas pass that on to the JSON, the CSV and the records that they write.
"""

import math
from typing import Any

_EXACT = 1 << 53  # up to here, a float holds every whole number


def unwidened(number: float) -> float | None:
    """Return a whole number as an integer, and None for NaN, which pandas writes for a missing one."""
    if number.is_integer() and abs(number) <= _EXACT:
        return int(number)
    return None if math.isnan(number) else number


def unpadded(value: Any) -> Any:  # noqa: ANN401
    """Return a value without the nulls in its objects, and with integers for whole numbers.

    >>> unpadded([{"city": None, "days": 2.0, "hours": [None, 0.5]}])
    [{'days': 2, 'hours': [None, 0.5]}]
    """
    if isinstance(value, dict):
        return {key: plain for key, each in value.items() if (plain := unpadded(each)) is not None}
    if isinstance(value, list):
        return [*map(unpadded, value)]
    return unwidened(value) if isinstance(value, float) else value


def transposed(value: object) -> list[dict[str, Any]] | None:
    """Return the objects that a `Sequence` of `datasets` stores as one object of lists; None for another value.

    >>> transposed({"role": ["user", "assistant"], "weight": [None, 0]})
    [{'role': 'user', 'weight': None}, {'role': 'assistant', 'weight': 0}]
    """
    if not isinstance(value, dict):
        return None
    lists = {key: each for key, each in value.items() if each is not None}
    if not all(isinstance(each, list) for each in lists.values()) or len({*map(len, lists.values())}) != 1:
        return None
    return [dict(zip(lists, row, strict=True)) for row in zip(*lists.values(), strict=True)]
