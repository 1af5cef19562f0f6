"""The sheets of an .ods file (OpenDocument 1.3, part 3, 9.1), in which each cell has the text that it shows."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from xml.etree.ElementTree import Element
from zipfile import ZipFile

from fedgpt2.data.formats.sheets.cells import (
    MAX_COLUMNS,
    MAX_ROWS,
    UNCOMPUTED,
    Grid,
    Line,
    Merged,
    Sheet,
    ShownTime,
    error_cell,
)
from fedgpt2.data.formats.sheets.markup import growing, taken
from fedgpt2.data.formats.sheets.number_formats import general

_OFFICE, _STYLE, _TABLE, _TEXT = (
    f"{{urn:oasis:names:tc:opendocument:xmlns:{name}:1.0}}" for name in ("office", "style", "table", "text")
)
_KIND = "{urn:org:documentfoundation:names:experimental:calc:xmlns:calcext:1.0}value-type"
_SHEET, _ROW, _COLUMN, _CELL = (f"{_TABLE}table{name}" for name in ("", "-row", "-column", "-cell"))
_AROUND_ROWS = {_SHEET, *(f"{_TABLE}table-{name}" for name in ("rows", "row-group", "header-rows"))}
_ROWS_REPEATED, _COLUMNS_REPEATED = (f"{_TABLE}number-{name}-repeated" for name in ("rows", "columns"))
_ROWS_SPANNED = f"{_TABLE}number-rows-spanned"
_VISIBILITY, _PARAGRAPH = f"{_TABLE}visibility", f"{_TEXT}p"
_SPACES = {f"{_TEXT}s": " ", f"{_TEXT}tab": "\t", f"{_TEXT}line-break": "\n"}
_MAX_SPACES = 1 << 15  # as many characters as a cell of Excel holds
_NUMBER, _DATE = f"{_OFFICE}value", f"{_OFFICE}date-value"
_WRITTEN = [f"{_OFFICE}{kind}-value" for kind in ("string", "date", "time", "boolean")]


def sheets_of(archive: ZipFile) -> list[Sheet]:
    """Return the sheets. They are all in one part of the file, so they are read at once."""
    contents: dict[Element, _Content] = {}
    for root, is_complete in growing(archive.open("content.xml")):
        for body in root.iterfind(f"{_OFFICE}body/{_OFFICE}spreadsheet"):
            for table, element in _finished(body, None, is_complete=is_complete):
                if table not in contents:
                    contents[table] = _Content()
                contents[table].add(element)
    hidden = {
        style.get(f"{_STYLE}name")
        for style in root.iter(f"{_STYLE}style")
        if any(each.get(f"{_TABLE}display") == "false" for each in style)
    }
    return [
        Sheet(table.attrib[f"{_TABLE}name"], table.get(f"{_TABLE}style-name") in hidden, content.grid)
        for table, content in contents.items()
    ]


def _finished(parent: Element, table: Element | None, *, is_complete: bool) -> Iterator[tuple[Element, Element]]:
    """Remove the elements of sheets that have their end, and yield each with its sheet. Groups of rows are opened."""
    children = [(child, True) for child in taken(parent, is_complete=is_complete)]
    for child, has_end in (*children, *((last, False) for last in parent)):
        if child.tag in _AROUND_ROWS:
            yield from _finished(child, child if table is None else table, is_complete=has_end)
        elif has_end and table is not None:
            yield table, child


@dataclass
class _Content:
    """Collects the rows and columns of a sheet. Equal neighbours are stored once, with their number."""

    runs: list[tuple[Line, int]] = field(default_factory=list)
    hidden_columns: set[int] = field(default_factory=set)
    merged: list[Merged] = field(default_factory=list)
    n_rows: int = 0
    n_columns: int = 0

    def grid(self) -> Grid:
        lines = (
            line._replace(number=line.number + later) if later else line
            for line, count in self.runs
            for later in range(count)
        )
        return Grid(lines, frozenset(self.hidden_columns), self.merged)

    def add(self, element: Element) -> None:
        if element.tag == _ROW:
            count = int(element.get(_ROWS_REPEATED, 1))
            if cells := self._cells(element):
                line = Line(self.n_rows + 1, cells, element.get(_VISIBILITY, "visible") != "visible")
                self.runs.append((line, min(count, MAX_ROWS - self.n_rows)))
            self.n_rows += count
            return
        for column in element.iter(_COLUMN):
            end = min(self.n_columns + int(column.get(_COLUMNS_REPEATED, 1)), MAX_COLUMNS)
            if column.get(_VISIBILITY, "visible") != "visible":
                self.hidden_columns.update(range(self.n_columns + 1, end + 1))
            self.n_columns = end

    def _cells(self, row: Element) -> dict[int, str]:
        cells = {}
        column = 1
        for cell in row:
            after = column + int(cell.get(_COLUMNS_REPEATED, 1))
            if cell.tag == _CELL and (text := _shown(cell)) is not None:
                for each in range(column, min(after, MAX_COLUMNS + 1)):
                    cells[each] = text
                if (height := int(cell.get(_ROWS_SPANNED, 1))) > 1:
                    self.merged.append(Merged(self.n_rows + 1, column, self.n_rows + height, column))
            column = after
        return cells


def _shown(cell: Element) -> str | None:
    """Return the text of a cell; None if it has no value."""
    paragraphs = cell.findall(_PARAGRAPH)
    number = cell.get(_NUMBER)
    if not paragraphs:  # as a script may write it
        written = general(float(number)) if number else next(filter(None, map(cell.get, _WRITTEN)), None)
        return UNCOMPUTED if written is None and cell.get(f"{_TABLE}formula") else written
    text = "\n".join(map(_text, paragraphs))
    if cell.get(_KIND) == "error":
        return error_cell(text)
    if moment := cell.get(_DATE):
        return ShownTime(text, moment)
    return text.strip() if number else text or None  # spaces only align a number


def _text(element: Element) -> str:
    text = element.text or ""
    for child in element:
        if space := _SPACES.get(child.tag):
            text += space * min(int(child.get(f"{_TEXT}c", 1)), _MAX_SPACES)
        elif child.tag.startswith(_TEXT):  # unlike a comment or a drawing
            text += _text(child)
        text += child.tail or ""
    return text
