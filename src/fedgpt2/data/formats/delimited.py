"""CSV and TSV, as programs and spreadsheets write them: with any usual delimiter, with or without a header."""

import csv
import io
import re
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from functools import partial
from itertools import chain, islice
from pathlib import PurePosixPath
from statistics import fmean
from typing import NamedTuple

from fedgpt2.config import DataSource
from fedgpt2.data.formats import framing
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.column_paths import has_columns
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.compression import without_compression
from fedgpt2.data.formats.headers import Row, below_wide_title, first_row, has_text, is_header
from fedgpt2.data.formats.open_file import AS_TEXT, LONGEST, Document, Format, OpenFile, too_long
from fedgpt2.data.formats.text_tables import column_names, documents_of_rows
from fedgpt2.errors import UnreadableTextError

_DELIMITERS = ",\t;|"
_ONE_COLUMN = "\x1f"  # a delimiter that does not occur
_REGULAR = 0.9  # least share of the first rows that have the same number of cells in a table
_LEAST_ROWS = 3  # of a table that is recognised without a suffix
_SENTENCE_MARKS = re.compile("[\u3001\u3002\uff01\uff0c\uff1f\u060c\u061f\u0964]")  # Chinese, Arabic and Indian
_ABOVE = "rows above the table are left out; --data.format text reads all"
_GUESSED = "lines are taken for rows of a table, and only a part of each is read; --data.format text reads them whole"
_SUFFIXES = (".csv", ".tsv", ".tab")


class _Table(NamedTuple):
    """The shape of a file's first rows, if they are split at `delimiter`."""

    delimiter: str
    width: int
    first: int  # number of the first row of the table, from 0 and without blank rows; titles may stand above it
    header: Row  # empty if there is none
    regular: bool  # whether nearly all rows have `width` cells
    rows: list[Row]  # the first ones, with the titles and the header
    longest: float  # mean characters of the longest cell of a row
    has_wide_title: bool  # see `below_wide_title`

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
    """Whether `--data.format`, or else its name, says that a file is CSV or TSV."""
    if config.format:
        return config.format in ("csv", "tsv")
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
        each.names_text(file.config.wanted) and (each.regular or f"{each.delimiter} " not in line) for each in tables
    ):
        return True
    tables = [each for each in tables if each.regular and " " not in line]
    if tables and all(each.is_prose for each in tables):
        file.further_rules = True
        return False
    return bool(tables)


def _table(file: OpenFile, delimiter: str, *, wide_title: bool = False) -> _Table:
    csv.field_size_limit(max(csv.field_size_limit(), LONGEST))  # the module has one limit for all its readers
    reader = csv.reader(io.StringIO(file.start), delimiter=delimiter, skipinitialspace=True)
    numbered = dict(islice(((number, row) for number, row in enumerate(reader) if has_text(row)), SAMPLE_ROWS))
    rows = [*numbered.values()] or [[]]
    rows = rows if file.is_short else rows[:-1] or rows  # the last one may be cut
    widths = Counter(map(len, reversed(rows)))
    width = widths.most_common(1)[0][0]
    first, header = first_row(rows, width, file.config.wanted)
    if lower := wide_title and below_wide_title(rows, [*numbered], first, file.config.wanted):
        first, header = lower
    width = len(header) or width
    regular = widths[width] >= _REGULAR * (len(rows) - first)
    longest = fmean(max(map(len, row), default=0) for row in rows)
    return _Table(delimiter, width, first, header, regular, rows, longest, bool(lower))


def _best_table(file: OpenFile, delimiters: str) -> _Table:
    """Return the table of the delimiter that explains the first rows best. Raises UnreadableTextError if none does."""
    tables = [_table(file, delimiter, wide_title=file.may_have_wide_title) for delimiter in delimiters]
    tables = [table for table in tables if table.width > 1]
    single = _table(file, _ONE_COLUMN)
    wanted = file.config.wanted
    ranked = chain(
        (table for table in tables if "," in wanted and has_columns(wanted, table.header)),
        (table for table in (*tables, single) if table.names_text(wanted)),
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
    wanted = file.config.wanted
    if best and best.header and (best.width > 1 or best.names_text(wanted)):  # else that may be a title
        names = [name.strip() for name in best.header]
        if not wanted or wanted in names or has_columns(wanted, names):
            return None
    for table in sorted(tables, key=lambda each: (each.first, -each.width)):
        first, *others = table.rows[table.first :]
        if table.regular and not table.header and is_header(first, others, wanted):
            file.further_rules = True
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

    parse = partial(csv.reader, delimiter=table.delimiter, strict=True, skipinitialspace=_is_padded(file, table))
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
        if len(taken) > 1 and sum(map(len, row)) > LONGEST:  # a single line is measured when it is read
            raise too_long(file.name, f"the row that begins in line {number}")
        if file.rules.rows_apart:
            framing.check_quotes(file, number, taken)
        if row:
            yield number, row
        number += len(taken)
        taken.clear()


def _is_padded(file: OpenFile, table: _Table) -> bool:
    """Whether a space follows each delimiter. At a protected site, only the header tells."""
    if not file.rules.rows_apart:
        return any(f"{table.delimiter} {name}" in file.start[:4096] for name in table.header[1:] if name)
    rows = filter(has_text, csv.reader(io.StringIO(file.start), delimiter=table.delimiter))
    return any(name.startswith(" ") for name in next(islice(rows, table.first, None), [])[1:])


def _check_header(file: OpenFile, table: _Table, delimiters: str) -> None:
    """Raise UnreadableTextError unless the first row with known names, under any delimiter, is the table's header."""
    found = {}  # delimiter -> the place of that row
    for delimiter in (*delimiters, _ONE_COLUMN):
        rows = _table(file, delimiter).rows
        place = framing.header_among(rows, file.config)
        if place is not None and (len(rows[place]) > 1 or delimiter == _ONE_COLUMN):
            found[delimiter] = place
    is_first = min(found, key=found.__getitem__, default="") == table.delimiter
    if not (table.header and is_first and found[table.delimiter] == table.first):
        raise framing.unsure_header(file, has_header=bool(table.header))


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
    file.further_rules |= table.has_wide_title
    rows = _rows(file, table)
    above = [*islice((row for _, row in rows if has_text(row)), table.first + bool(table.header))]
    file.changes[_ABOVE] += table.first
    yield [""] * table.first
    header = above[-1] if table.header and above else []
    width = max(i for i, name in enumerate(header, 1) if name.strip()) if header else table.width
    names = column_names(dict(enumerate((header or [""] * width)[:width], 1)))
    full = ((line, _full(file, line, row, width)) for line, row in rows)
    for batch in documents_of_rows(file, names, header, full):
        if file.columns and file.suffix not in _SUFFIXES and not file.config.format:
            file.changes[_GUESSED] += len(batch)
        yield batch
    if file.rules.rows_apart:  # comes last, since a refusal of the columns has better advice
        _check_header(file, table, delimiters)


def _full(file: OpenFile, line: int, row: Row, width: int) -> Row:
    if len(row) >= width and not has_text(row[width:]):
        return row
    if not has_text(row):
        return [""] * width
    raise UnreadableTextError(
        f"{file.name}: line {line} has {len(row)} cells, not {width}; "
        "put a text with delimiters or line ends into double quotes",
        remedies=[AS_TEXT._replace(wording=f"if the file is no table, {AS_TEXT.wording}")],
    )


TSV = Format("TSV", partial(_recognises, "\t", (".tsv", ".tab")), partial(read, "\t,;|"))
CSV = Format("CSV", partial(_recognises, ",;", (".csv",)), partial(read, _DELIMITERS))
