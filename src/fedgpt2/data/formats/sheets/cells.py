"""What a sheet is, in every kind of workbook. No I/O."""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import NamedTuple, Self

MAX_ROWS = 1 << 24  # as in LibreOffice's largest sheets
MAX_COLUMNS = 1 << 14


class Unusable(str):
    """The text of a cell that has no value to learn. It matters only in a column that is read."""

    fault: str  # the words after the cell's name, with advice

    def __new__(cls, shown: str, fault: str) -> Self:
        cell = super().__new__(cls, shown)
        cell.fault = fault
        return cell


class ShownTime(str):
    """The text of a cell with a date or time, which may not tell the order of two such cells."""

    moment: str  # in ISO 8601

    def __new__(cls, shown: str, moment: str) -> Self:
        cell = super().__new__(cls, shown)
        cell.moment = moment
        return cell


def error_cell(shown: str) -> Unusable:
    """Return a cell whose formula has failed with an error such as #N/A."""
    return Unusable(shown or "#", f"shows the error {shown[:20]}; mend the cell, or delete or hide its row")


UNCOMPUTED = Unusable(
    "=", "has a formula without its result; open the workbook in a spreadsheet, recalculate all cells, and save it"
)


class Line(NamedTuple):
    """A row of a sheet that has values."""

    number: int  # from 1
    cells: dict[int, str]  # column, from 1 -> its text, which is empty only if the cell's format hides the value
    is_hidden: bool = False
    hidden_cells: dict[int, str] | None = None  # those of hidden columns, once they are taken out of `cells`
    copied: tuple[int, ...] = ()  # the columns whose text is that of a merged cell which begins in a row above


class Merged(NamedTuple):
    """A range of cells that are shown as one. The bounds count from 1, and belong to it."""

    top: int
    left: int
    bottom: int
    right: int


class Grid(NamedTuple):
    """The content of a sheet. `lines` can be gone through once, and may raise as opening the workbook does."""

    lines: Iterable[Line]
    hidden_columns: frozenset[int]
    merged: list[Merged]

    def unmerged(self) -> Iterator[Line]:
        """Yield the lines. A cell that is merged with those below it gives its text to each of their rows."""
        if not self.merged:
            yield from self.lines
            return
        waiting = sorted(self.merged, reverse=True)
        begun: dict[Merged, str | None] = {}  # the ranges around the current line, with their texts
        for line in self.lines:
            while waiting and waiting[-1].top <= line.number:
                area = waiting.pop()
                begun[area] = line.cells.get(area.left) if area.top == line.number else None
            begun = begun and {area: text for area, text in begun.items() if area.bottom >= line.number}
            if begun:
                copied = tuple(area.left for area, text in begun.items() if text and area.top < line.number)
                line = line._replace(cells=_covered(line.cells, begun), copied=copied)
            yield line


def _covered(cells: dict[int, str], areas: dict[Merged, str | None]) -> dict[int, str]:
    """Return the cells of a row with the texts of the merged `areas`, and without the values that these cover."""
    covered = {column for area in areas for column in cells if area.left <= column <= area.right}
    shown = {column: text for column, text in cells.items() if column not in covered}
    return shown | {area.left: text for area, text in areas.items() if text is not None}


@dataclass(frozen=True)
class Sheet:
    """A sheet of a workbook, which is read only when `grid` is called."""

    name: str
    is_hidden: bool
    grid: Callable[[], Grid]


@dataclass(frozen=True)
class ChosenSheet:
    """A sheet that is to be read."""

    name: str
    grid: Callable[[], Grid]
    others: tuple[str, ...]  # the names of its workbook's other such sheets


def column_name(column: int) -> str:
    """Return the letters of a column that is counted from 1.

    >>> column_name(1), column_name(95)
    ('A', 'CQ')
    """
    before, last = divmod(column - 1, 26)
    return (column_name(before) if before else "") + chr(ord("A") + last)
