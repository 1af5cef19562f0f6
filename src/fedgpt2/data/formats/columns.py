"""Find the column with the text among those of a file's records."""

import math
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from statistics import fmean

from fedgpt2.data.formats.base import AS_TEXT, OpenFile
from fedgpt2.errors import UnreadableTextError

__all__ = ["SAMPLE_ROWS", "USUAL_NAMES", "choose_column", "texts_of"]

SAMPLE_ROWS = 200  # records by which the column is chosen
USUAL_NAMES = ("content", "text")
_LEAST_CHARACTERS = 20  # of prose, on average

Columns = Mapping[str, Sequence[object]]  # name -> its first values


def choose_column(file: OpenFile, columns: Columns) -> str:
    """Choose `--data.column`, else the column with a usual name, else the only one with prose; tell it to `file`.

    Raises UnreadableTextError, with the names to choose from, unless exactly one fits.
    """
    wanted = file.config.column
    fitting = [name for name in columns if name == wanted] if wanted else _candidates(columns)
    if len(fitting) == 1:
        file.column = fitting[0]
        return file.column
    if fitting:
        raise UnreadableTextError(f"{file.name}: text in {', '.join(fitting)[:300]}; choose one with --data.column")
    raise UnreadableTextError(
        f"{file.name}: no text column{wanted and ' '}{wanted}, it has {', '.join(columns)[:300] or 'none'}; "
        f"--data.column names one that holds strings{'' if file.head.startswith(b'PAR1') else f', or {AS_TEXT}'}"
    )


def texts_of(file: OpenFile, batches: Iterable[Sequence[object]]) -> Iterator[list[str]]:
    """Yield the text of JSON records, each an object or a string. Raises UnreadableTextError for another value."""
    column, before = None, 0
    for batch in batches:
        if column is None and (sample := [*islice((each for each in batch if isinstance(each, dict)), SAMPLE_ROWS)]):
            names = dict.fromkeys(name for record in sample for name in record)
            column = choose_column(file, {name: [record.get(name) for record in sample] for name in names})
        values = [record.get(column) if isinstance(record, dict) else record for record in batch]
        yield [each if isinstance(each, str) else _other(file, before + i, each) for i, each in enumerate(values, 1)]
        before += len(batch)


def _other(file: OpenFile, number: int, value: object) -> str:
    """Return the text of a value that is no string: none for null and NaN, as pandas writes a missing value."""
    if value is None or (isinstance(value, float) and math.isnan(value)):
        return ""
    if file.column and type(value) in (int, float):  # spreadsheets make a number of a text such as "1984"
        return str(value)
    what = f"{file.column} of record {number}" if file.column else f"record {number}"
    raise UnreadableTextError(
        f"{file.name}: {what} is no string, but {value!r:.40}; write one string for each document"
    )


def _candidates(columns: Columns) -> list[str]:
    texts = {name: [each for each in values if isinstance(each, str) and each] for name, values in columns.items()}
    usual = [name for name in columns if name.lower() in USUAL_NAMES]
    if usual or len(columns) == 1:
        return [name for name in usual if texts[name]] or usual or list(columns)
    prose = [name for name, values in texts.items() if values and _is_prose(values)]
    largest = max(columns, key=lambda name: len(str(columns[name])), default=None)
    return prose if len(prose) > 1 or prose == [largest] else []  # not a title beside a list of messages


def _is_prose(values: Sequence[str]) -> bool:
    """Whether most values have several words, or a script that may have no spaces, unlike ids, dates and URLs."""
    wordy = sum(len(value.split(maxsplit=2)) > 2 or not value.isascii() for value in values)
    return (
        2 * wordy >= len(values) and fmean(len(value.encode(errors="replace")) for value in values) >= _LEAST_CHARACTERS
    )
