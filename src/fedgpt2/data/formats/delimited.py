"""CSV and TSV, as programs and spreadsheets write them: with any usual delimiter, with or without a header."""

import csv
import io
import re
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import PurePosixPath
from statistics import fmean
from typing import NamedTuple

from fedgpt2.config import DataSource
from fedgpt2.data.formats import layouts
from fedgpt2.data.formats.base import (
    AS_TEXT,
    LONGEST,
    Document,
    Format,
    Numbered,
    OpenFile,
    too_long,
    without_compression,
)
from fedgpt2.data.formats.columns import SAMPLE_ROWS, USUAL_NAMES, choose_column, find_layout
from fedgpt2.data.formats.messages import CONTENTS, SPEAKERS, named_columns
from fedgpt2.data.formats.records import conversations_of
from fedgpt2.errors import UnreadableTextError

_DELIMITERS = ",\t;|"
_ONE_COLUMN = "\x1f"  # a delimiter that does not occur
_TITLE_ROWS = 10  # most rows above the header
_REGULAR = 0.9  # least share of the first rows that have the same number of cells in a table
_LEAST_ROWS = 3  # of a table that is recognised without a suffix
_SENTENCE_MARKS = re.compile("[\u3001\u3002\uff01\uff0c\uff1f\u060c\u061f\u0964]")  # Chinese, Arabic and Indian
_ABOVE = "rows above the table are left out; --data.format text reads all"
_GUESSED = "lines are taken for rows of a table, and only a part of each is read; --data.format text reads them whole"
WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_SUFFIXES = (".csv", ".tsv", ".tab", *WORKBOOKS)
_BATCH_CHARACTERS = 1 << 20

Row = list[str]


class _Table(NamedTuple):
    """The shape of a file's first rows, if they are split at `delimiter`."""

    delimiter: str
    width: int
    first: int  # number of the first row of the table, from 0 and without blank rows; titles may stand above it
    header: Row  # empty if there is none
    regular: bool  # whether nearly all rows have `width` cells
    rows: list[Row]  # the first ones, with the titles and the header
    longest: float  # mean characters of the longest cell of a row

    def names_text(self, column: str) -> bool:
        """Whether the header has `column`, or if that is empty, a usual name of a text column."""
        return any(name.strip() == column if column else name.strip().lower() in USUAL_NAMES for name in self.header)

    @property
    def is_prose(self) -> bool:
        """Whether the header is a line like the others, in a script whose lack of spaces makes names of its clauses."""
        if all(name.isascii() for name in self.header):
            return False
        return any(map(_SENTENCE_MARKS.search, self.header)) or 2 * max(map(len, self.header)) > self.longest


def is_named_table(path: str, config: DataSource) -> bool:
    """Whether `--data.format`, or else its name, says that a file is CSV, TSV or a workbook."""
    if config.format:
        return config.format in ("csv", "tsv", "xlsx")
    return PurePosixPath(without_compression(path)).suffix.lower() in _SUFFIXES


def _recognises(delimiters: str, suffixes: Sequence[str], file: OpenFile) -> bool:
    """Without a suffix (Excel saves TSV as .txt), a table needs a header: with a text column, or of single words."""
    if file.suffix in suffixes:
        return True
    line = file.start.lstrip().partition("\n")[0]
    tables = [_table(file, delimiter) for delimiter in delimiters if delimiter in line]
    tables = [each for each in tables if len(each.header) > 1 and not each.first]
    tables = [each for each in tables if len(each.rows) >= _LEAST_ROWS or not file.is_short]
    if any(
        each.names_text(file.config.column) and (each.regular or f"{each.delimiter} " not in line) for each in tables
    ):
        return True
    tables = [each for each in tables if each.regular and " " not in line]
    if tables and all(each.is_prose for each in tables):
        file.needs_scheme_3 = True
        return False
    return bool(tables)


def _table(file: OpenFile, delimiter: str) -> _Table:
    csv.field_size_limit(max(csv.field_size_limit(), LONGEST))  # the module has one limit for all its readers
    reader = csv.reader(io.StringIO(file.start), delimiter=delimiter, skipinitialspace=True)
    rows = [*islice(filter(_has_text, reader), SAMPLE_ROWS)] or [[]]
    rows = rows if file.is_short else rows[:-1] or rows  # the last one may be cut
    widths = Counter(map(len, reversed(rows)))
    width = widths.most_common(1)[0][0]
    top = rows[:_TITLE_ROWS]
    # a title has one cell with text, the first; a header may lack the name of an index
    first = next((i for i, row in enumerate(top) if len(row) == width and (width == 1 or _has_text(row[1:]))), 0)
    named = (i for i, row in enumerate(top[: first + 1] if width > 1 else top) if _names_text(file, row))
    first = next(named, first)
    has_header = _names_text(file, rows[first]) or all(map(looks_like_name, rows[first]))
    header = rows[first] if has_header else []
    width = len(header) or width
    regular = widths[width] >= _REGULAR * (len(rows) - first)
    return _Table(delimiter, width, first, header, regular, rows, fmean(max(map(len, row), default=0) for row in rows))


def _names_text(file: OpenFile, row: Row) -> bool:
    wanted = [file.config.column.lower()] if file.config.column else USUAL_NAMES
    return any(cell.strip().lower() in wanted and not cell.isdecimal() for cell in row)  # numbers name places


def _has_text(row: Row) -> bool:
    return any(map(str.strip, row))


def _best_table(file: OpenFile, delimiters: str) -> _Table:
    """Return the table of the delimiter that explains the first rows best. Raises UnreadableTextError if none does."""
    tables = [table for delimiter in delimiters if (table := _table(file, delimiter)).width > 1]
    single = _table(file, _ONE_COLUMN)
    pair = {name.strip() for name in file.config.column.split(",")}
    ranked = chain(
        (table for table in tables if len(pair) > 1 and pair <= {*map(str.strip, table.header)}),
        (table for table in (*tables, single) if table.names_text(file.config.column)),
        (table for table in tables if table.header and table.regular),
        [single] if single.header and not {*single.header[0]} & {*delimiters} else [],
        (table for table in tables if table.regular),
        (table for table in tables if table.header and not table.first),
        [] if tables else [single],
    )
    best = next(ranked, None)
    best = _with_free_header(file, tables, best) or best
    if best is None:
        raise UnreadableTextError(
            f"{file.name}: no table, its rows differ in their number of cells", remedies=[AS_TEXT]
        )
    return best


def _with_free_header(file: OpenFile, tables: Sequence[_Table], best: _Table | None) -> _Table | None:
    """Return the table whose first row is a header although it has more than names; None if `best` is as good."""
    if not is_named_table(file.name, file.config):
        return None
    wanted = file.config.column
    if best and best.header and (best.width > 1 or best.names_text(wanted)):  # else that may be a title
        names = [name.strip() for name in best.header]
        if not wanted or wanted in names or named_columns(wanted, names):
            return None
    for table in sorted(tables, key=lambda each: (each.first, -each.width)):
        first, *others = table.rows[table.first :]
        if table.regular and not table.header and is_header(first, others, wanted):
            file.needs_scheme_3 = True
            file.has_free_header = True
            return table._replace(header=first)
    return None


def _rows(file: OpenFile, table: _Table) -> Iterator[tuple[int, Row]]:
    """Yield the rows that are not blank lines, each with the number of its first line.

    Many files with tabs or one column are written without quoting. In these, a line whose quotes cannot be those of
    CSV is taken as it is.
    """
    again: deque[str] = deque()  # lines that were read as a part of a row that turned out to end earlier
    taken: list[str] = []  # the lines of the current row
    lines, number = file.lines(), 1

    def feed() -> Iterator[str]:
        while line := again.popleft() if again else next(lines, ""):
            taken.append(line)
            yield line

    padded = any(f"{table.delimiter} {name}" in file.start[:4096] for name in table.header[1:] if name)
    parse = partial(csv.reader, delimiter=table.delimiter, strict=True, skipinitialspace=padded)
    unquoted, reader = table.delimiter in ("\t", _ONE_COLUMN), parse(feed())
    while True:
        try:
            row = next(reader, None)
        except csv.Error as error:
            if not unquoted or "limit" in str(error) or '\\"' in taken[0]:
                raise _not_csv(file, number, error) from error
            again.extendleft(reversed(taken[1:]))
            del taken[1:]
            row, reader = taken[0].removesuffix("\n").split(table.delimiter), parse(feed())
        if row is None:
            return
        if row:
            yield number, row
        number += len(taken)
        taken.clear()


def _not_csv(file: OpenFile, line: int, error: csv.Error) -> UnreadableTextError:
    if "limit" in str(error):
        return too_long(file.name, f"the cell that begins in line {line}")
    return UnreadableTextError(
        f'{file.name}: the row in line {line} has wrong quotes ({error}); write a quote within a quoted cell as ""'
    )


def read(delimiters: str, file: OpenFile) -> Iterator[Sequence[Document]]:
    """Yield the documents of a table that has one of the `delimiters`. Raises UnreadableTextError."""
    if file.is_short and not file.start.strip():
        return
    table = _best_table(file, delimiters)
    rows = _rows(file, table)
    above = [*islice((row for _, row in rows if _has_text(row)), table.first + bool(table.header))]
    file.changes[_ABOVE] += table.first
    yield [""] * table.first
    header = above[-1] if table.header and above else []
    width = max(i for i, name in enumerate(header, 1) if name.strip()) if header else table.width
    names = [name.strip() or str(i) for i, name in enumerate((header or [""] * width)[:width], 1)]
    names = [name if names.count(name) == 1 else f"{name}.{i}" for i, name in enumerate(names, 1)]
    sample = _batch(rows, SAMPLE_ROWS)
    columns = {name: [row[i] for _, row in sample if i < len(row)] for i, name in enumerate(names)}
    batches = _full_rows(file, chain([sample], iter(lambda: _batch(rows, _BATCH_CHARACTERS), [])), header, width)
    if layout := find_layout(file, columns):
        records = (
            Numbered((dict(zip(names, row, strict=False)) for row in batch), batch.lines)
            for batch in _counted(file, batches, names, layout.columns)
        )
        yield from conversations_of(file, layout, records)
        return
    column = names.index(choose_column(file, columns))
    for batch in _counted(file, batches, names, [names[column]]):
        file.changes[_GUESSED] += len(batch) * (file.suffix not in _SUFFIXES and not file.config.format)
        if file.rules.rows_apart:
            yield [file.with_records(row[column], dict(zip(names, row, strict=False))) for row in batch]
        else:
            yield [row[column] for row in batch]


def _full_rows(
    file: OpenFile, batches: Iterable[list[tuple[int, Row]]], header: Row, width: int
) -> Iterator[Numbered[Row]]:
    for batch in batches:
        rows = {line: row for line, row in batch if row != header}  # joined files repeat the header
        yield Numbered((_full(file, line, row, width) for line, row in rows.items()), list(rows))


def _counted(
    file: OpenFile, batches: Iterable[Numbered[Row]], names: Row, read: Sequence[str]
) -> Iterator[Numbered[Row]]:
    """Yield the batches, and count the cells of the columns that are not `read`."""
    others = {name: place for place, name in enumerate(names) if name not in read}
    for batch in batches:
        file.unread.update({name: sum(1 for row in batch if row[place]) for name, place in others.items()})
        yield batch


def _batch(rows: Iterator[tuple[int, Row]], most: int) -> list[tuple[int, Row]]:
    batch, size = [], 0
    for line, row in islice(rows, most):
        batch.append((line, row))
        if (size := size + sum(map(len, row)) + len(row) * 50) > _BATCH_CHARACTERS:  # a cell's object has 50 bytes
            break
    return batch


def _full(file: OpenFile, line: int, row: Row, width: int) -> Row:
    if len(row) >= width and not _has_text(row[width:]):
        return row
    if not _has_text(row):
        return [""] * width
    raise UnreadableTextError(
        f"{file.name}: line {line} has {len(row)} cells, not {width}; "
        "put a text with delimiters or line ends into double quotes",
        remedies=[AS_TEXT._replace(wording=f"if the file is no table, {AS_TEXT.wording}")],
    )


TSV = Format("TSV", partial(_recognises, "\t", (".tsv", ".tab")), partial(read, "\t,;|"))
CSV = Format("CSV", partial(_recognises, ",;", (".csv",)), partial(read, _DELIMITERS))


# --- Tell a table's header from its first row of data, if not all of its cells look like names. No I/O.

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
