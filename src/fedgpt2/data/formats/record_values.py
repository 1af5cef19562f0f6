"""The values of a record, which a table may have as strings: lists, objects, and marks such as `false`. No I/O."""

import json
import math
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from statistics import fmean
from typing import Any

import msgspec

from fedgpt2.data.formats.printed_values import unprinted

Columns = Mapping[str, Sequence[object]]  # name -> its first values
Record = Mapping[str, Any]

_EXACT = 1 << 53  # up to here, a float holds every whole number
_LEAST_CHARACTERS = 20  # of prose, on average
_TRUTHS = {
    **dict.fromkeys(("true", "1", "1.0", "yes", "good", "chosen", "desirable", "correct"), True),
    **dict.fromkeys(("false", "0", "0.0", "-1", "-1.0", "no", "bad", "rejected", "undesirable", "incorrect"), False),
    **dict.fromkeys(("wahr", "vrai", "verdadero"), True),  # spreadsheets write them in their user's language
    **dict.fromkeys(("falsch", "faux", "falso"), False),  # codespell:ignore falso
}


def first_named(names: Iterable[str], usual: Sequence[str]) -> str:
    """Return the name that comes first in `usual`, in any case; "" if there is none."""
    found = (name for name in names if name.lower() in usual)
    return min(found, key=lambda name: usual.index(name.lower()), default="")


def named_columns(wanted: str, names: Container[str]) -> list[str]:
    """Return the `names` that `wanted` lists between commas; none if it lists another.

    A name may itself contain commas, or have spaces at its ends.

    >>> named_columns("Well, then?, answer", ["id", "Well, then?", "answer"])
    ['Well, then?', 'answer']
    """
    found = []
    parts: list[str] = []
    for part in wanted.split(","):
        parts.append(part)
        typed = ",".join(parts)
        name = typed.strip() if typed.strip() in names else typed
        if name in names:
            found.append(name)
            parts = []
    return [] if parts else found


def is_missing(value: object) -> bool:
    """Whether a value is null, empty, or NaN, which pandas writes for these."""
    return value is None or value == "" or (isinstance(value, float) and math.isnan(value))


def given(values: Iterable[object]) -> list[object]:
    """Return the values that are not missing."""
    return [value for value in values if not is_missing(value)]


def strings_in(values: Iterable[object]) -> list[str]:
    """Return the values that are strings, and not empty."""
    return [each for each in values if isinstance(each, str) and each]


def rows_of(columns: Columns) -> Iterator[Record]:
    """Yield the records that have these columns."""
    return (dict(zip(columns, row, strict=True)) for row in zip(*columns.values(), strict=False))


def is_prose(values: Sequence[str]) -> bool:
    """Whether most values have several words, or a script that may have no spaces, unlike ids, dates and URLs."""
    wordy = sum(len(value.split(maxsplit=2)) > 2 or not value.isascii() for value in values)
    return (
        2 * wordy >= len(values) and fmean(len(value.encode(errors="replace")) for value in values) >= _LEAST_CHARACTERS
    )


def truth(value: object) -> bool | None:
    """Return what a mark such as false, 0 or "no" says; None for any other value."""
    return _TRUTHS.get(str(value).strip().lower())


def parsed(value: object) -> object:
    """Return the list or object that a string spells as JSON, Python or numpy does; else the value itself."""
    if not isinstance(value, str) or not value.lstrip().startswith(("[", "{")):
        return value
    try:
        return json.loads(value, strict=False)
    except (ValueError, RecursionError):
        return unprinted(value)


def as_json(value: object) -> Any:  # noqa: ANN401
    """Return a value with strings for what JSON lacks, such as the dates of a table. Raises ValueError."""
    try:
        return msgspec.to_builtins(value, enc_hook=str, str_keys=True)
    except TypeError as error:
        raise ValueError(f"an object has a key that is no string: {value!r:.40}") from error


def as_text(value: object) -> str:
    """Return a string as it is, "" for a missing value, and any other as JSON. Raises ValueError.

    Tables store whole numbers as floats if a cell is empty, and dates as times, which must not change their text.

    >>> as_text(2.0), as_text(2.5), as_text(datetime(2024, 1, 5))
    ('2', '2.5', '2024-01-05')
    """
    if type(value) is str:
        return value
    if is_missing(value):
        return ""
    if isinstance(value, float) and value.is_integer() and abs(value) <= _EXACT:
        return str(int(value))
    if isinstance(value, datetime):
        return str(value).removesuffix(" 00:00:00")
    plain = value.decode() if isinstance(value, bytes) else as_json(value)
    return plain if isinstance(plain, str) else json.dumps(plain, ensure_ascii=False)
