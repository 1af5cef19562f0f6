"""Find the table in a sheet, and read it. What is hidden, and notes beside the table, are left out and counted."""

from collections import Counter
from collections.abc import Container, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain, islice

from fedgpt2.config.data import NO_FILES
from fedgpt2.data.formats import framing, layout_choice
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.column_paths import has_columns
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.encodings import with_line_feeds
from fedgpt2.data.formats.headers import Row, below_wide_title, first_row, has_text, is_header
from fedgpt2.data.formats.open_file import Document, OpenFile
from fedgpt2.data.formats.record_values import Columns, first_named
from fedgpt2.data.formats.sheets.cells import UNCOMPUTED, Line, ShownTime, Unusable, column_name
from fedgpt2.data.formats.split_column import is_split_column
from fedgpt2.data.formats.text_tables import Rows, column_names, documents_of_rows
from fedgpt2.errors import UnreadableTextError

_FILLED = 0.1  # least share of the first rows that have a value in a column without a name; fewer values are notes
_ABOVE = "rows above the table are left out"
_BESIDE = "cells beside the table are left out"
_HIDDEN_ROWS = "hidden rows are left out"
_HIDDEN_CELLS = "values in hidden columns are left out"


@dataclass(frozen=True)
class SheetTable:
    """The shape of a sheet's table, as its first rows show it."""

    titles: int  # rows above it
    header: Line | None
    names: dict[int, str]  # of its columns, by their numbers in the sheet
    sample: Sequence[Line]  # the first rows below the header

    @property
    def columns(self) -> Columns:
        """The first values of each column."""
        return {name: [line.cells.get(column, "") for line in self.sample] for column, name in self.names.items()}

    def is_named(self, wanted: str) -> bool:
        """Whether it has the `wanted` columns, or without these, the usual ones of a text or conversations."""
        columns = self.columns
        if wanted:
            return has_columns(wanted, columns)
        return bool(
            first_named(columns, USUAL_NAMES) or layout_choice.turns_of(columns) or layout_choice.layout_of(columns)
        )


def first_table(lines: Iterable[Line], hidden_columns: frozenset[int], wanted: str) -> SheetTable | None:
    """Return the table in the first of a sheet's `lines`; None if it shows nothing. `wanted`: see `DataSource`."""
    first = [*islice(_shown(lines, hidden_columns, Counter()), SAMPLE_ROWS)]
    return _table(first, wanted) if first else None


def read_sheet(file: OpenFile, lines: Iterable[Line], hidden_columns: frozenset[int]) -> Iterator[Sequence[Document]]:
    """Yield the documents of a sheet. Raises UnreadableTextError."""
    shown = _shown(lines, hidden_columns, file.changes)
    first = [*islice(shown, SAMPLE_ROWS)]
    if not first:
        return
    table = _table(first, file.config.wanted)
    if file.rules.rows_apart:
        table = _named_part(table)
    file.changes[_ABOVE] += table.titles
    yield [""] * table.titles
    if not (file.config.wanted or table.is_named("")):
        _check_computed(file, table)
    header = []
    if table.header:
        _check_hidden(file, table.header, table.columns)
        header = [table.header.cells.get(column, "") for column in table.names]
    rows = _rows(file, table, chain(table.sample, shown))
    yield from documents_of_rows(file, [*table.names.values()], header, rows)
    if file.rules.rows_apart:  # comes last, since a refusal of the columns has better advice
        place = framing.header_among([[*line.cells.values()] for line in first], file.config)
        if not table.header or place != table.titles:
            raise framing.unsure_header(file, has_header=bool(table.header))


def _named_part(table: SheetTable) -> SheetTable:
    """Return a table without the columns that have no name, since their values have made them a part of it."""
    if not table.header:
        return table
    cells = {column: with_line_feeds(text) for column, text in sorted(table.header.cells.items()) if text.strip()}
    numbered = column_names({column - min(cells) + 1: text for column, text in cells.items()})
    return replace(table, names=dict(zip(cells, numbered, strict=True)))


def _shown(lines: Iterable[Line], hidden_columns: frozenset[int], changes: Counter[str]) -> Iterator[Line]:
    """Yield the rows that show a text, and count in `changes` what is hidden."""
    for line in lines:
        if line.is_hidden:
            changes[_HIDDEN_ROWS] += 1
            continue
        if hidden_columns and not hidden_columns.isdisjoint(line.cells):
            hidden = {column: text for column, text in line.cells.items() if column in hidden_columns}
            cells = {column: text for column, text in line.cells.items() if column not in hidden}
            changes[_HIDDEN_CELLS] += len(hidden)
            line = line._replace(cells=cells, hidden_cells=hidden)
        if "".join(line.cells.values()).strip():
            yield line


def _table(lines: Sequence[Line], wanted: str) -> SheetTable:
    """Find the table in the first `lines` that a sheet shows."""
    counts = Counter(column for line in lines for column, text in line.cells.items() if text.strip())
    used = sorted(counts)
    filled = [column for column in used if counts[column] >= max(2, _FILLED * len(lines))] or used
    rows = [[line.cells.get(column, "") for column in filled] for line in lines]
    first, names = first_row(rows, len(filled), wanted)
    whole = [[line.cells.get(column, "") for column in used] for line in lines]
    first, names = below_wide_title(whole, [line.number for line in lines], first, wanted) or (first, names)
    if has_text(names) or is_header(rows[first], rows[first + 1 :], wanted):
        header = lines[first]
        cells = dict.fromkeys(filled, "") | {column: text for column, text in header.cells.items() if text.strip()}
    else:
        header = None
        cells = dict.fromkeys(used if wanted else filled, "")
    columns = sorted(cells)
    numbered = column_names({column - columns[0] + 1: with_line_feeds(cells[column]) for column in columns})
    return SheetTable(first, header, dict(zip(columns, numbered, strict=True)), lines[first + bool(header) :])


def _check_hidden(file: OpenFile, header: Line, columns: Columns) -> None:
    """Raise UnreadableTextError if a hidden column is one without which the others would mean something else."""
    wanted = [name.strip() for name in (file.config.wanted, *file.config.wanted.split(","))]
    has_conversations = len(wanted) > 2 or layout_choice.turns_of(columns) or layout_choice.layout_of(columns)
    for column, text in (header.hidden_cells or {}).items():
        name = text.strip()
        is_wanted = any(has_columns(each, [name]) and not has_columns(each, columns) for each in wanted)
        if name and name not in columns and (is_wanted or (has_conversations and layout_choice.governs_rows(name))):
            raise UnreadableTextError(
                f"{file.name}: its column {column_name(column)}, {name[:40]}, is hidden, but decides what is learnt; "
                "unhide it, or delete it"
            )
        if is_split_column(name) and name not in columns and not file.config.held_out:
            raise UnreadableTextError(
                f"{file.name}: its column {column_name(column)}, {name[:40]}, is hidden, but may hold rows out; unhide "
                f"it, or if it does not, add --data.held_out {NO_FILES}"
            )
        person = file.config.person_column.strip()
        if file.rules.rows_apart and name and name not in columns and person.casefold() == name.casefold():
            raise UnreadableTextError(
                f"{file.name}: its column {column_name(column)}, {name[:40]}, is hidden, but names persons; unhide it"
            )


def _check_computed(file: OpenFile, table: SheetTable) -> None:
    """Raise UnreadableTextError at a formula without a result. It might be the text, whose column is to be guessed."""
    for line in table.sample:
        for column in table.names:
            if line.cells.get(column) is UNCOMPUTED:
                raise _refusal(file, column, line.number, UNCOMPUTED)


def _refusal(file: OpenFile, column: int, number: int, cell: Unusable) -> UnreadableTextError:
    return UnreadableTextError(f"{file.name}: the cell {column_name(column)}{number} {cell.fault}")


def _rows(file: OpenFile, table: SheetTable, lines: Iterable[Line]) -> Rows:
    """Yield the cells of the table's columns, and count those beside it."""
    columns, blanks, inside = [*table.names], [""] * len(table.names), frozenset(table.names)
    turns = None if file.config.wanted else layout_choice.turns_of(table.columns)
    order = turns.order if turns else ""
    ids = {file.config.person_column.strip().casefold(), turns.group.casefold() if turns else ""}
    for line in lines:
        number, cells = line.number, line.cells
        if file.rules.rows_apart:
            _tell_strays(file, table, line, ids)
        row: Row = [*map(cells.get, columns, blanks)]
        if not inside.issuperset(cells):
            file.changes[_BESIDE] += sum(1 for column, text in cells.items() if column not in inside and text.strip())
            if not has_text(row):
                continue
        for text in row:
            if type(text) is not str or "\r" in text:
                row = [*_plain(file, table, number, row, order)]
                break
        yield number, row


def _tell_strays(file: OpenFile, table: SheetTable, line: Line, ids: Container[str]) -> None:
    """Tell `file` of the cells of a row that are outside the table, or that it shares with the row above.

    `ids`: the columns that name units. A merged cell in one of these lies within one unit.
    """
    hidden_names = (table.header and table.header.hidden_cells) or {}
    for column, text in (line.cells | (line.hidden_cells or {})).items():
        if column not in table.names and text.strip():
            file.outside[hidden_names.get(column, "").strip() or f"column {column_name(column)}"] += 1
    for column in line.copied:
        if (name := table.names.get(column)) and name.casefold() not in ids:
            fault = "is merged with the one above, but a protected site reads each row by itself; unmerge and fill them"
            file.unusable.setdefault(name, _refusal(file, column, line.number, Unusable("", fault)))


def _plain(file: OpenFile, table: SheetTable, number: int, row: Row, order: str) -> Iterator[str]:
    """Yield the cells of a row as plain strings, and tell `file` of the first unusable one in each column.

    `order`: the column by which messages are sorted, which gets whole times.
    """
    for (column, name), text in zip(table.names.items(), row, strict=True):
        if isinstance(text, Unusable) and name not in file.unusable:
            file.unusable[name] = _refusal(file, column, number, text)
        yield text.moment if name == order and isinstance(text, ShownTime) else with_line_feeds(str(text))
