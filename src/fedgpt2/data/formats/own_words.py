"""Write a record's question and answer as `--data.question` and `--data.answer` say. No I/O.

A value is put in as text, and is never read again as a placeholder or as messages.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Self

from fedgpt2.config.column_text import STYLES, Placeholder
from fedgpt2.data.formats.column_paths import AbsentKeyError, ColumnPath, listed, place_of
from fedgpt2.data.formats.record_values import Columns, Record, as_text, first_named, is_missing, parsed, rows_of

_LABELS = ("label", "key", "letter")
_TEXTS = ("text", "value", "content")


@dataclass(frozen=True)
class _Field:
    path: ColumnPath
    style: str
    is_spelt: bool = False  # whether its cells are lists or objects, which the file can only hold as text

    def text(self, record: Record) -> str:
        try:
            value = self.path.value(record)
        except AbsentKeyError:
            return ""
        if is_missing(value):
            return ""
        if self.style == "letter":
            return _letter(as_text(value).strip(), self.path.start)
        if not self.style:
            return _written(parsed(value) if self.is_spelt else value)
        items = labelled(value)
        if items is None:
            raise ValueError(f"{self.path.start} is no list for :{self.style}, but {value!r:.40}")
        if self.style == "lines":
            return "\n".join(text for _, text in items)
        if self.style == "numbers":
            return "\n".join(f"{number}. {text}" for number, (_, text) in enumerate(items, 1))
        return "\n".join(
            f"{label or _letter(str(place), self.path.start)}. {text}" for place, (label, text) in enumerate(items)
        )


@dataclass(frozen=True)
class Wording:
    """The text of one flag, for the columns of one file."""

    parts: tuple[str | _Field, ...] = ()

    @classmethod
    def of(cls, parts: Sequence[str | Placeholder], columns: Columns, *, spelt: Sequence[str] = ()) -> Self:
        """Raises ValueError for a column or a key that none of the first records has. `spelt`: see `_Field`."""
        return cls(tuple(part if isinstance(part, str) else _field(part, columns, spelt) for part in parts))

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [column for path in self.paths for column in path.columns]

    @property
    def paths(self) -> list[ColumnPath]:
        """The values that it reads."""
        return [part.path for part in self.parts if isinstance(part, _Field)]

    def text(self, record: Record) -> str:
        """Return the text for a record; "" if all its values are empty. Raises ValueError."""
        texts = []
        has_value = False
        for part in self.parts:
            texts.append(part if isinstance(part, str) else part.text(record))
            has_value |= not isinstance(part, str) and bool(texts[-1].strip())
        return "".join(texts) if has_value else ""


def labelled(value: object) -> list[tuple[str, str]] | None:
    """Return the label, or "", and the text of each item of a list or an object; None for another value.

    >>> labelled({"text": ["lamp", "rope"], "label": ["1", "2"]}), labelled("['lamp' 'rope']")
    ([('1', 'lamp'), ('2', 'rope')], [('', 'lamp'), ('', 'rope')])
    """
    value = _plain(parsed(value))
    if isinstance(value, list):
        pairs = [_label_and_text(item) or ("", item) for item in value]
    elif isinstance(value, dict):
        match _label_and_text(value):
            case (list(labels), list(texts)) if len(labels) == len(texts):  # as `datasets` stores a list of objects
                pairs = [*zip(labels, texts, strict=True)]
            case _:
                pairs = [*value.items()]
    else:
        return None
    return [(as_text(label), as_text(text)) for label, text in pairs]


def _field(placeholder: Placeholder, columns: Columns, spelt: Sequence[str]) -> _Field:
    path = ColumnPath.among(placeholder.path, columns)
    if path is None:
        name, colon, style = placeholder.path.rpartition(":")
        if colon and ColumnPath.among(name, columns):
            raise ValueError(f"no style :{style[:40]}, there are {listed(f':{each}' for each in STYLES)}")
        raise ValueError(f"no column {placeholder.path[:80]}, it has {listed(columns)}")
    _check_keys(path, columns)
    return _Field(path, placeholder.style, path.start in spelt and not path.steps)


def _check_keys(path: ColumnPath, columns: Columns) -> None:
    """Raise ValueError if none of the first records has the value, and one shows that the path is wrong."""
    faults = []
    for row in rows_of(columns):
        try:
            if path.value(row) is not None:
                return
        except ValueError as error:
            faults.append(error)
    if faults:
        raise faults[0]


def _label_and_text(item: object) -> tuple[object, object] | None:
    if not isinstance(item, dict):
        return None
    label = first_named(map(str, item), _LABELS)
    text = first_named(map(str, item), _TEXTS)
    return (item[label], item[text]) if label and text else None


def _letter(key: str, column: str) -> str:
    place = place_of(key)
    if place is None or not -1 <= place < len(ascii_uppercase):
        raise ValueError(f"{column} has no letter for {key[:40]}, only for 0 to 25")
    return ascii_uppercase[place] if place >= 0 else ""  # data sets give -1 for an answer that they withhold


def _written(value: object) -> str:
    return value if type(value) is str else as_text(_plain(value))


def _plain(value: object) -> object:
    """Remove what formats differ in: the keys without a value, and the decimal point of whole numbers."""
    if isinstance(value, Mapping):
        return {key: plain for key, each in value.items() if (plain := _plain(each)) is not None}
    if isinstance(value, list | tuple):
        return [_plain(each) for each in value]
    if isinstance(value, float):
        return None if is_missing(value) else int(value) if as_text(value).lstrip("-").isdecimal() else value
    return value
