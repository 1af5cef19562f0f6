"""Tell a table's header from its first row of data, if not all of its cells look like names. No I/O."""

import re
from collections.abc import Sequence

from fedgpt2.data.formats import layouts
from fedgpt2.data.formats.cells import named_columns
from fedgpt2.data.formats.messages import CONTENTS, SPEAKERS

__all__ = ["is_header", "looks_like_name"]

_NAME = re.compile(r"(?![\d\s.,+-]+$|.*\x22)(\S{1,40}( \S{1,20}){0,3}(?<![.!?]))?")
_KNOWN = {*layouts.QUESTIONS, *layouts.ANSWERS, *layouts.CHOSEN, *layouts.REJECTED, *SPEAKERS, *CONTENTS, "messages"}
_MIN_ROWS = 5  # below the header, for their cells to be evidence
_MIN_REPEATS = 5  # of each value in a column of categories, on average
_MIN_EVIDENCE = 2


def looks_like_name(cell: str) -> bool:
    """Whether a cell is empty, or has up to four words that are neither a number nor a sentence."""
    return bool(_NAME.fullmatch(cell.strip()))


def is_header(first: Sequence[str], rows: Sequence[Sequence[str]], wanted: str) -> bool:
    """Whether `first` names the columns of the `rows` below it. `wanted`: the value of `--data.column`.

    >>> is_header(["question", "answer", "Was it helpful?"], [["Why?", "Because.", "yes"]], "")
    True
    """
    names = [cell.strip() for cell in first]
    if all(part.strip().isdecimal() for part in wanted.split(",")):
        return False  # only the columns of a table without a header have numbers
    if wanted and named_columns(wanted, names):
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
