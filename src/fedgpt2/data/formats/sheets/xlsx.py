"""The sheets of an .xlsx file (ECMA-376, part 1, 18).

The cells are taken from the XML here. calamine gives neither formats nor hidden rows, and fills the whole rectangle
around the cells; openpyxl takes four times as long, and gives either a formula or its result.
"""

import posixpath
import re
from collections.abc import Iterator
from functools import cache, partial
from itertools import chain, islice
from typing import IO, NamedTuple, Self
from xml.etree.ElementTree import Element
from zipfile import ZipFile

from fedgpt2.data.formats.sheets.cells import (
    MAX_COLUMNS,
    UNCOMPUTED,
    Grid,
    Line,
    Merged,
    Sheet,
    error_cell,
)
from fedgpt2.data.formats.sheets.markup import growing, namespace, taken, whole
from fedgpt2.data.formats.sheets.number_formats import BUILT_IN, GENERAL, NumberFormat

_TRUE = ("1", "true")
_DIGITS = "0123456789"
_ESCAPE = re.compile(r"_x((?![Dd][89A-Fa-f])[0-9A-Fa-f]{4})_")  # of a character that XML lacks, or of the underscore
_MERGED = re.compile(rb"""mergeCell\s+ref\s*=\s*["']\$?([A-Z]+)\$?(\d+):\$?([A-Z]+)\$?(\d+)["']\s*/?>""")
_BLOCK_BYTES = 1 << 20


def sheets_of(archive: ZipFile) -> list[Sheet]:
    """Return the sheets that have cells, unlike those of charts and macros."""
    return _Workbook(archive).sheets


class _Tags(NamedTuple):
    """The tags within a cell. Their namespace is another one in a "strict" workbook."""

    value: str
    formula: str
    inline: str
    text: str
    run: str

    @classmethod
    def of(cls, root: Element) -> Self:
        return cls(*(namespace(root) + name for name in ("v", "f", "is", "t", "r")))


class _Workbook:
    """What all sheets of a workbook share."""

    def __init__(self, archive: ZipFile) -> None:
        self._archive = archive
        self._entries = {name.replace("\\", "/").lower(): name for name in archive.namelist()}
        main = dict(self._related("").values())["officeDocument"]
        related = self._related(main)
        paths = dict(related.values())
        book = whole(self._open(main))
        self._from_1904 = any(each.get("date1904") in _TRUE for each in book.iterfind("{*}workbookPr"))
        # Scripts that cannot compute ask for this. Some store 0 as the result of each formula.
        self._is_stale = any(each.get("fullCalcOnLoad") in _TRUE for each in book.iterfind("{*}calcPr"))
        self._plain = NumberFormat(GENERAL, from_1904=self._from_1904)
        self._formats = self._styles(paths.get("styles", ""))
        self._changes_texts = any(style.changes_texts for style in self._formats.values())
        self._strings: list[str] = []
        self._unread_strings = self._shared_strings(paths.get("sharedStrings", ""))
        self.sheets = []
        for sheet in book.iterfind("{*}sheets/{*}sheet"):
            link = next((value for key, value in sheet.items() if key.endswith("}id")), "")
            kind, path = related[link] if link else ("", "")
            if kind == "worksheet":
                is_hidden = sheet.get("state", "visible") != "visible"
                self.sheets.append(Sheet(sheet.attrib["name"], is_hidden, partial(self._grid, path)))

    def _open(self, path: str) -> IO[bytes]:
        return self._archive.open(self._entries[path])

    def _related(self, path: str) -> dict[str, tuple[str, str]]:
        """Return the kind and the path of each part to which a part refers, by the id of that link."""
        folder, name = posixpath.split(path)
        related = {}
        for link in whole(self._open(posixpath.join(folder, "_rels", f"{name}.rels"))):
            target = posixpath.join("/", folder, link.attrib["Target"].replace("\\", "/").lower())
            related[link.attrib["Id"]] = link.attrib["Type"].rpartition("/")[2], posixpath.normpath(target).lstrip("/")
        return related

    def _styles(self, path: str) -> dict[str, NumberFormat]:
        """Return the number format of each style, by the style's number as a cell has it."""
        if path not in self._entries:
            return {}
        styles = whole(self._open(path))
        own = styles.iterfind("{*}numFmts/{*}numFmt")
        codes = BUILT_IN | {int(each.attrib["numFmtId"]): each.get("formatCode", "") for each in own}
        by_id = cache(lambda number: NumberFormat(codes.get(number, GENERAL), from_1904=self._from_1904))
        used = styles.iterfind("{*}cellXfs/{*}xf")
        return {str(place): by_id(int(style.get("numFmtId", 0))) for place, style in enumerate(used)}

    def _shared_strings(self, path: str) -> Iterator[list[str]]:
        for root, is_complete in growing(self._open(path)):
            tags = _Tags.of(root)
            yield [_rich_text(item, tags) for item in taken(root, is_complete=is_complete)]

    def _string(self, number: int) -> str:
        """Return a shared string. They are read as far as needed, so that a look at the first rows is quick."""
        while number >= len(self._strings) and (more := next(self._unread_strings, None)) is not None:
            self._strings += more
        return self._strings[number]

    def _grid(self, path: str) -> Grid:
        hidden: set[int] = set()
        lines = self._lines(path, hidden)
        first = [*islice(lines, 1)]  # the columns are described before it
        return Grid(chain(first, lines), frozenset(hidden), self._merged(path))

    def _merged(self, path: str) -> list[Merged]:
        """Find the merged ranges. They stand after the rows, which a search of the bytes need not parse."""
        merged = []
        with self._open(path) as stream:
            rest = b""
            while block := stream.read(_BLOCK_BYTES):
                tags, end, rest = (rest + block).rpartition(b">")
                for left, top, right, bottom in _MERGED.findall(tags + end):
                    merged.append(Merged(int(top), _column(left.decode()), int(bottom), _column(right.decode())))
        return merged

    def _lines(self, path: str, hidden_columns: set[int]) -> Iterator[Line]:
        """Yield the rows that have values, and add to `hidden_columns` before the first."""
        number = 0
        for root, is_complete in growing(self._open(path)):
            prefix = namespace(root)
            if (data := root.find(f"{prefix}sheetData")) is None:
                continue
            for columns in root.findall(f"{prefix}cols"):
                hidden_columns.update(_hidden_columns(columns))
                root.remove(columns)
            tags = _Tags.of(root)
            for row in taken(data, is_complete=is_complete):
                number = int(row.get("r") or number + 1)
                if cells := self._cells(row, tags):
                    yield Line(number, cells, row.get("hidden") in _TRUE or row.get("ht") == "0")

    def _cells(self, row: Element, tags: _Tags) -> dict[int, str]:
        cells = {}
        column = 0
        for cell in row:
            place = cell.get("r")
            column = _column(place.rstrip(_DIGITS)) if place else column + 1
            stored = cell.findtext(tags.value)
            if stored and cell.get("t") == "s" and not self._changes_texts:  # the usual case, kept fast
                number = int(stored)
                if text := self._strings[number] if number < len(self._strings) else self._string(number):
                    cells[column] = text
            elif (shown := self._shown(cell, stored, tags)) is not None:
                cells[column] = shown
        return cells

    def _shown(self, cell: Element, stored: str | None, tags: _Tags) -> str | None:
        """Return the text of a cell whose value is `stored`; None if it has no value."""
        kind = cell.get("t")
        style = self._formats.get(cell.get("s", "0"), self._plain)
        if (inline := cell.find(tags.inline)) is not None:
            text = _rich_text(inline, tags)
        elif cell.find(tags.formula) is not None and self._lacks_result(kind, stored):
            return UNCOMPUTED
        elif not stored:
            return None
        elif kind in ("s", "str", "inlineStr"):
            text = self._string(int(stored)) if kind == "s" else _unescaped(stored)
        else:
            return _of_value(kind, stored, style)
        return style.of_text(text) if text else None

    def _lacks_result(self, kind: str | None, stored: str | None) -> bool:
        """Whether the value that is stored with a formula is none that was computed."""
        if self._is_stale:
            return not stored or stored == "0"
        return stored is None or (not stored and kind != "str")


def _of_value(kind: str | None, stored: str, style: NumberFormat) -> str:
    """Return the text of a cell whose value is no text."""
    if kind == "b":
        return "TRUE" if stored in _TRUE else "FALSE"
    if kind == "e":
        return error_cell(stored)
    return style.of_date(stored) if kind == "d" else style.of_number(float(stored))


def _rich_text(item: Element, tags: _Tags) -> str:
    """Return the text of a string, which may have runs in several fonts. Its phonetic guide is no part of it."""
    text = item.findtext(tags.text) or ""
    if len(item) > 1 or not text:
        text += "".join(run.findtext(tags.text) or "" for run in item.findall(tags.run))
    return _unescaped(text) if "_x" in text else text


def _unescaped(text: str) -> str:
    return _ESCAPE.sub(lambda found: chr(int(found[1], 16)), text)


def _hidden_columns(columns: Element) -> Iterator[int]:
    for each in columns:
        if each.get("hidden") in _TRUE or not float(each.get("width", 1)):
            yield from range(max(1, int(each.attrib["min"])), min(int(each.attrib["max"]), MAX_COLUMNS) + 1)


@cache
def _column(letters: str) -> int:
    """Return the number of a column, from 1. Raises ValueError."""
    if not re.fullmatch("[A-Za-z]{1,3}", letters):
        raise ValueError(f"no column is named {letters[:20]}")
    return sum((ord(letter) - ord("A") + 1) * 26**place for place, letter in enumerate(reversed(letters.upper())))
