"""Find the value that a path such as `answers.text[0]` or `choices[answer]` names in a record. No I/O.

A step is a key of an object or a place in a list, and never an attribute. Names match in any letter case.
"""

import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from string import ascii_uppercase
from typing import Self, TypeVar

from fedgpt2.data.formats.record_values import Record, as_text, is_missing, named_columns, parsed

_STEP = re.compile(r"\.([^.\[\]]+)|\[([^\[\]]+)\]")
_STEPS = re.compile(f"(?:{_STEP.pattern})*")
_NUMBER = re.compile(r"(-?\d{1,9})(\.0+)?")  # pandas writes whole numbers so in a column with an empty cell
_LISTED = 300  # characters of the names in a message

_Name = TypeVar("_Name")  # the key of an object may be a number


class AbsentKeyError(ValueError):
    """An object lacks a key. In one record that is an empty value, since tables cannot tell the two apart."""


@dataclass(frozen=True)
class _Step:
    key: str
    column: str = ""  # of the same name, whose value is the key unless the object has `key` itself


@dataclass(frozen=True)
class ColumnPath:
    """A column, and the steps into its value."""

    start: str  # a column, or the beginning that the names of `alike` share
    steps: tuple[_Step, ...] = ()
    alike: tuple[str, ...] = ()  # such as response_0 and response_1 for `response_[better]`

    @classmethod
    def among(cls, path: str, names: Collection[str]) -> Self | None:
        """Return what `path` means in a record with these columns; None if it begins with none of them."""
        path = path.strip()
        ends = [len(path), *(found.start() for found in reversed([*re.finditer(r"[.\[]", path)]))]
        for end in ends:
            if not _STEPS.fullmatch(path, end):
                continue
            steps = tuple(_step(found[1], found[2], names) for found in _STEP.finditer(path, end))
            if (column := _spelt(path[:end], names)) is not None:
                return cls(column, steps)
            if steps and steps[0].column:
                start = path[:end].lower()
                alike = tuple(name for name in names if re.fullmatch(rf"{re.escape(start)}(\d+|[a-z])", name.lower()))
                if len(alike) > 1:
                    return cls(path[:end], steps, alike)
        return None

    @property
    def columns(self) -> list[str]:
        """The columns that it reads."""
        return [*(self.alike or [self.start]), *(step.column for step in self.steps if step.column)]

    def value(self, record: Record) -> object:
        """Return its value; None if that or one on the way to it is empty. Raises ValueError."""
        value = _cell(record, self.start)
        if self.alike:
            value = {name[len(self.start) :]: _cell(record, name) or "" for name in self.alike}
        where = self.start
        for step in self.steps:
            value = parsed(value)
            if is_missing(value) or value in ([], {}):
                return None
            value = _inside(value, step, record, where)
            where += f"[{step.key}]"
        return value


def has_columns(wanted: str, names: Collection[str]) -> bool:
    """Whether there is a column for each name or path that `wanted` lists between commas."""
    return bool(named_columns(wanted, _Beginnings(names)))


def place_of(key: str) -> int | None:
    """Return the place in a list that a number from 0 or a letter from A stands for; None for another text.

    >>> place_of("2"), place_of("-1"), place_of("C"), place_of("lamp")
    (2, -1, 2, None)
    """
    if number := _NUMBER.fullmatch(key):
        return int(number[1])
    return ascii_uppercase.index(key.upper()) if re.fullmatch("[A-Za-z]", key) else None


def listed(names: Iterable[object]) -> str:
    """Return the names of columns or keys for a message."""
    return ", ".join(map(str, names))[:_LISTED] or "none"


@dataclass(frozen=True)
class _Beginnings:
    """Contains the paths that begin with one of the `names`."""

    names: Collection[str]

    def __contains__(self, path: object) -> bool:
        return bool(str(path).strip() and ColumnPath.among(str(path), self.names))


def _step(after_dot: str | None, in_brackets: str | None, names: Collection[str]) -> _Step:
    key = (after_dot or in_brackets or "").strip()
    if after_dot or _NUMBER.fullmatch(key) or key != key.strip("'\""):
        return _Step(key.strip("'\""))
    return _Step(key, _spelt(key, names) or "")


def _spelt(name: str, names: Collection[_Name]) -> _Name | None:
    """Return the one of `names` that is `name`, or else the only one that differs in letter case or at its ends."""
    found = [each for each in names if str(each) == name] or [each for each in names if _folded(each) == _folded(name)]
    return found[0] if len(found) == 1 else None


def _folded(name: object) -> str:
    return str(name).strip().removesuffix(":").casefold()


def _cell(record: Record, column: str) -> object:
    return record[column] if column in record else record.get(_spelt(column, record) or column)


def _inside(value: object, step: _Step, record: Record, where: str) -> object:
    """Take one step into a value that stands at `where`. Raises ValueError."""
    if isinstance(value, Mapping) and (own := _spelt(step.key, value)) is not None:
        return value[own]
    key = as_text(_cell(record, step.column)).strip() if step.column else step.key
    if not key:
        return None
    place = place_of(key) if step.column or _NUMBER.fullmatch(key) else None
    key = str(place) if _NUMBER.fullmatch(key) else key
    if isinstance(value, Mapping):
        if (own := _spelt(key, value)) is None:
            lack = ValueError if step.column else AbsentKeyError
            raise lack(f"{where} has no key {key[:40]}, but {listed(value)}")
        return value[own]
    if not isinstance(value, list | tuple):
        raise ValueError(f"{where} has no {key[:40]}, since it is no list or object, but {value!r:.40}")
    if place is None or not -len(value) <= place < len(value):
        raise ValueError(f"{where} has no item {key[:40]}, but [0]{f' to [{len(value) - 1}]' * (len(value) > 1)}")
    return None if step.column and place < 0 else value[place]  # data sets give -1 for an answer that they withhold
