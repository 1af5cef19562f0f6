"""The sheets of an .xls file, the format of Excel until 2003, which xlrd reads."""

import io
from collections.abc import Callable, Iterator
from functools import cache, partial

import xlrd

from fedgpt2.data.formats.sheets.cells import Grid, Line, Merged, Sheet, error_cell
from fedgpt2.data.formats.sheets.number_formats import BUILT_IN, GENERAL, NumberFormat

_STORED_IN_FILE = (*range(5, 9), *range(41, 45))  # the built-in formats that have the currency of their author

_Formats = Callable[[int], NumberFormat]  # by the number of a style


def sheets_of(content: bytes) -> list[Sheet]:
    """Return the sheets that have cells, unlike those of charts and macros. Raises ValueError, among others."""
    try:
        book = xlrd.open_workbook(file_contents=content, formatting_info=True, ragged_rows=True, logfile=io.StringIO())
    except (xlrd.XLRDError, xlrd.compdoc.CompDocError, xlrd.formula.FormulaError) as error:
        raise ValueError(str(error)) from error

    @cache
    def format_of(style: int) -> NumberFormat:
        key = book.xf_list[style].format_key
        is_own = key in book.format_map and (key not in BUILT_IN or key in _STORED_IN_FILE)
        code = book.format_map[key].format_str if is_own else BUILT_IN.get(key)
        return NumberFormat(code or GENERAL, from_1904=bool(book.datemode))

    return [Sheet(sheet.name, bool(sheet.visibility), partial(_grid, sheet, format_of)) for sheet in book.sheets()]


def _grid(sheet: xlrd.sheet.Sheet, format_of: _Formats) -> Grid:
    hidden = frozenset(place + 1 for place, column in sheet.colinfo_map.items() if column.hidden or not column.width)
    merged = [Merged(top + 1, left + 1, bottom, right) for top, bottom, left, right in sheet.merged_cells]
    return Grid(_lines(sheet, format_of), hidden, merged)


def _lines(sheet: xlrd.sheet.Sheet, format_of: _Formats) -> Iterator[Line]:
    for row in range(sheet.nrows):
        cells = {
            place + 1: _shown(sheet.cell_type(row, place), value, format_of(sheet.cell_xf_index(row, place)))
            for place, value in enumerate(sheet.row_values(row))
            if value != ""
        }
        if cells:
            yield Line(row + 1, cells, row in sheet.rowinfo_map and bool(sheet.rowinfo_map[row].hidden))


def _shown(kind: int, value: str | float, style: NumberFormat) -> str:
    if isinstance(value, str):
        return style.of_text(value)
    if kind == xlrd.XL_CELL_BOOLEAN:
        return "TRUE" if value else "FALSE"
    if kind == xlrd.XL_CELL_ERROR:
        return error_cell(xlrd.error_text_from_code.get(value, "#N/A"))
    return style.of_number(float(value))
