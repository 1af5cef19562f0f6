"""Workbooks of Excel and LibreOffice. A sheet is read as the CSV file that it would be saved as."""

import csv
import io
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any

from fedgpt2.data.formats import delimited
from fedgpt2.data.formats.base import Batch, Format, OpenFile
from fedgpt2.data.formats.messages import as_text
from fedgpt2.errors import UnreadableTextError

if TYPE_CHECKING:
    from python_calamine import CalamineWorkbook


def _read(file: OpenFile) -> Iterator[Batch]:
    sheets = _sheets(file)
    if len({text.partition("\n")[0] for text in sheets.values()}) > 1:
        raise UnreadableTextError(
            f"{file.name}: the sheets {', '.join(sheets)[:300]} begin differently; hide those that are not to be read, "
            "or save each in a file of its own"
        )
    file.needs_scheme_3 = True
    file.take_for("".join(sheets.values()))  # the reader skips a repeated header
    return delimited.read(",", file)


def _sheets(file: OpenFile) -> dict[str, str]:
    """Return each visible sheet that has values, as CSV, by its name."""
    import python_calamine as calamine

    sheets = {}
    try:
        book = calamine.load_workbook(io.BytesIO(b"".join(file.blocks())))
        for sheet in book.sheets_metadata:
            if sheet.visible == calamine.SheetVisibleEnum.Visible and sheet.typ == calamine.SheetTypeEnum.WorkSheet:
                text = io.StringIO()
                rows = _rows(book, sheet.name, has_ranges=file.suffix != ".ods")
                csv.writer(text, quoting=csv.QUOTE_ALL).writerows(map(as_text, row) for row in rows)
                sheets[sheet.name] = text.getvalue()
    except calamine.CalamineError as error:
        raise UnreadableTextError(
            f"{file.name}: not a workbook, or a damaged or locked one ({str(error)[:200]}); save it again, or as CSV"
        ) from error
    return {name: text for name, text in sheets.items() if text}


def _rows(book: "CalamineWorkbook", name: str, *, has_ranges: bool) -> list[list[Any]]:
    """Return the cells of a sheet. A cell that is merged with those below it gives its value to each of their rows."""
    sheet = book.get_sheet_by_name(name, load_merged_cells=has_ranges)
    rows = sheet.to_python()
    first_row, first_column = sheet.start or (0, 0)
    for (top, left), (bottom, _) in sheet.merged_cell_ranges if has_ranges else ():
        column = left - first_column
        if 0 <= top - first_row < len(rows) and 0 <= column < len(rows[0]):
            merged, *below = rows[top - first_row : bottom - first_row + 1]
            for row in below:
                row[column] = merged[column]
    return rows


FORMAT = Format("workbook", lambda file: file.suffix in delimited.WORKBOOKS, _read, binary=True)
