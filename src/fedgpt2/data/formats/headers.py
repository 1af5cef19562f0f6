"""Tell the header of a CSV file or a sheet from the titles above it, and from a first row of data. No I/O."""

import re
from collections.abc import Iterable, Sequence

from fedgpt2.data.formats.column_names import ANSWERS, CHOSEN, QUESTIONS, REJECTED, USUAL_NAMES
from fedgpt2.data.formats.column_paths import has_columns
from fedgpt2.data.formats.messages import CONTENTS, SPEAKERS

_NAME = re.compile(r"(?![\d\s.,+-]+$|.*\x22)(\S{1,40}( \S{1,20}){0,3}(?<![.!?]))?")
_DATE = re.compile(r"\b(19|20)\d\d\b|\b\d\d?[./]\d\d?[./]\d\d\b")
_KNOWN = {*QUESTIONS, *ANSWERS, *CHOSEN, *REJECTED, *SPEAKERS, *CONTENTS, "messages"}
_MIN_ROWS = 5  # below the header, for their cells to be evidence
_MIN_REPEATS = 5  # of each value in a column of categories, on average
_MIN_EVIDENCE = 2
_TITLE_ROWS = 10  # most rows above the header

Row = list[str]


def has_text(row: Iterable[str]) -> bool:
    """Whether any cell has more than white space."""
    return any(map(str.strip, row))


def first_row(rows: Sequence[Row], width: int, wanted: str) -> tuple[int, Row]:
    """Return the place of a table's first row among the first `rows`, and that row if it has only names.

    Titles of one cell may stand above it. `width`: the cells of most rows. `wanted`: see `DataSource.wanted`.
    """
    top = rows[:_TITLE_ROWS]
    # a title has one cell with text, the first; a header may lack the name of an index
    first = next((i for i, row in enumerate(top) if len(row) == width and (width == 1 or has_text(row[1:]))), 0)
    named = (i for i, row in enumerate(top[: first + 1] if width > 1 else top) if _names_text(row, wanted))
    first = next(named, first)
    has_header = _names_text(rows[first], wanted) or all(map(looks_like_name, rows[first]))
    return first, rows[first] if has_header else []


def below_wide_title(rows: Sequence[Row], numbers: Sequence[int], first: int, wanted: str) -> tuple[int, Row] | None:
    """Return what `first_row` does if its row `first` is only a title of several cells, such as a name and a date.

    `numbers`: those of the `rows` in their file, which skip blank ones. `wanted`: see `DataSource.wanted`.

    >>> below_wide_title([["Support", "May 2027"], ["question", "answer"], ["Why?", "So."]], [1, 2, 3], 0, "")
    (1, ['question', 'answer'])
    """
    by_names = bool(wanted) and not _are_numbers(wanted)
    if _has_columns(rows[first], wanted) if by_names else _names_exchange(rows[first]):
        return None
    is_dated = _is_dated(rows[first]) and 2 * sum(map(_is_dated, rows[first + 1 :])) < len(rows) - first - 1
    for place in range(first + 1, len(rows)):
        row, above = rows[place], rows[first:place]
        is_wider = _count_texts(row) > max(map(_count_texts, above))
        if place > _TITLE_ROWS and not is_wider:
            if _count_texts(row) > 1:
                break
            continue
        if by_names:
            is_found = _has_columns(row, wanted)
        else:
            follows_title = _is_title(above, is_dated=is_dated, is_apart=is_wider or _follows_gap(numbers, place))
            may_be_header = _names_exchange(row) or (follows_title and all(map(looks_like_name, row)))
            is_found = may_be_header and is_header(row, rows[place + 1 :], wanted)
        if is_found:
            return place, row
    is_above_data = not by_names and is_dated and _follows_gap(numbers, first + 1)
    return (first + 1, []) if is_above_data and _is_title([rows[first]], is_dated=True, is_apart=True) else None


def _is_title(rows: Sequence[Row], *, is_dated: bool, is_apart: bool) -> bool:
    """Whether rows that have a date, or are set apart from what follows, are short enough for a title."""
    cells = (cell for row in rows if _count_texts(row) > 1 for cell in (row[1:] if is_dated else row))
    is_short = all(looks_like_name(cell) or _is_figure(cell) for cell in cells)
    return is_short and not _names_text(rows[0], "") and (is_apart or (is_dated and len(rows) == 1))


def _is_dated(row: Row) -> bool:
    return any(map(_DATE.search, row[1:]))


def _follows_gap(numbers: Sequence[int], place: int) -> bool:
    """Whether an empty row stands above a row and none below it, unlike in a file with doubled line ends."""
    return place + 1 < len(numbers) and numbers[place - 1] + 1 < numbers[place] == numbers[place + 1] - 1


def _count_texts(row: Row) -> int:
    return sum(1 for cell in row if cell.strip())


def _names_text(row: Row, wanted: str) -> bool:
    names = [wanted.lower()] if wanted else USUAL_NAMES
    return any(cell.strip().lower() in names and not cell.isdecimal() for cell in row)  # numbers name places


def _names_exchange(row: Row) -> bool:
    """Whether a row has the usual names of a question and its answer, or of a speaker and a message."""
    names = {cell.strip().lower() for cell in row}
    pairs = (QUESTIONS, (*ANSWERS, *CHOSEN)), (SPEAKERS, CONTENTS)
    return any(names.intersection(one) and names.intersection(other) for one, other in pairs)


def _has_columns(row: Row, wanted: str) -> bool:
    return has_columns(wanted, [cell.strip() for cell in row])


def _are_numbers(wanted: str) -> bool:
    return all(part.strip().isdecimal() for part in wanted.split(","))


def looks_like_name(cell: str) -> bool:
    """Whether a cell is empty, or has up to four words that are neither a number nor a sentence."""
    return bool(_NAME.fullmatch(cell.strip()))


def is_header(first: Sequence[str], rows: Sequence[Sequence[str]], wanted: str) -> bool:
    """Whether `first` names the columns of the `rows` below it. `wanted`: see `DataSource.wanted`.

    >>> is_header(["question", "answer", "Was it helpful?"], [["Why?", "Because.", "yes"]], "")
    True
    """
    names = [cell.strip() for cell in first]
    if _are_numbers(wanted):
        return False  # only the columns of a table without a header have numbers
    if wanted and has_columns(wanted, names):
        return True
    evidence = 0
    for place, name in enumerate(names):
        cells = [row[place].strip() for row in rows if place < len(row) and row[place].strip()]
        evidence += _evidence(name, cells)
    return evidence >= _MIN_EVIDENCE


def _evidence(name: str, cells: Sequence[str]) -> int:
    """Count the ways in which the first cell of a column differs from the other `cells`, as a name would."""
    if not name or name in cells:
        return 0
    is_known = name.lower() in _KNOWN
    if len(cells) < _MIN_ROWS:
        return is_known
    if all(map(_is_figure, cells)):
        return 0 if _is_figure(name) else _MIN_EVIDENCE
    is_above_prose = looks_like_name(name) and not any(map(looks_like_name, cells))
    is_above_categories = len(cells) >= _MIN_REPEATS * len(set(cells))
    return is_known + (is_above_prose or is_above_categories)


def _is_figure(cell: str) -> bool:
    """Whether a cell is a number, a date or a time."""
    return 2 * sum(map(str.isdigit, cell)) >= sum(map(str.isalnum, cell)) > 0
