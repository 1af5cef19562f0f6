"""Workbooks of Excel and LibreOffice: which of their sheets are read. Each is a table of its own."""

import io
import lzma
import re
import struct
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import PurePosixPath
from xml.etree.ElementTree import ParseError
from zipfile import BadZipFile, ZipFile

from fedgpt2.config import DataSource
from fedgpt2.data.formats.compression import without_compression
from fedgpt2.data.formats.open_file import AS_TEXT, LONGEST, Batch, Format, OpenFile, too_long
from fedgpt2.data.formats.sheet_tables import SheetTable, first_table, read_sheet
from fedgpt2.data.formats.sheets import ods, xlsx
from fedgpt2.data.formats.sheets.cells import ChosenSheet, Grid, Line, Sheet
from fedgpt2.data.formats.sheets.markup import LongTextError
from fedgpt2.data.formats.sheets.names import Place, named_sheets
from fedgpt2.errors import Remedy, UnreadableTextError
from fedgpt2.terminal import shell_flags

_SUFFIXES = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_DESCRIBING = re.compile(  # names of sheets that tell of the others
    r"[\W\d_]*(read[ _-]?me|licen[cs]e|notes?|info(rmation)?|about|instructions|help|cover|legend|contents|"
    r"change ?log|meta ?data)[\W\d_]*",
    re.IGNORECASE,
)
_DAMAGE = (  # what the parsers raise on bytes that are no workbook
    *(BadZipFile, ParseError, struct.error, zlib.error, lzma.LZMAError, EOFError, OSError, RuntimeError),
    *(ArithmeticError, AssertionError, AttributeError, LookupError, TypeError, ValueError),
)


def may_be_one(path: str, config: DataSource) -> bool:
    """Whether the name of a file, or `--data.format`, says that it is a workbook."""
    return config.format == "xlsx" or PurePosixPath(without_compression(path)).suffix.lower() in _SUFFIXES


def sheets_of(file: OpenFile) -> dict[str, Sheet]:
    """Open a workbook, and return its sheets by their names. Raises UnreadableTextError."""
    content = b"".join(file.blocks())
    if not content:  # xlrd would look for a file instead
        raise UnreadableTextError(f"{file.path}: is empty, and so no workbook; save it again")
    with _intact(file):
        if content.startswith(b"PK"):
            sheets = _in_archive(file, ZipFile(io.BytesIO(content)))
        else:
            from fedgpt2.data.formats.sheets import xls  # imported here, since few workbooks need xlrd

            sheets = xls.sheets_of(content)
    return {sheet.name: sheet for sheet in sheets}


def _in_archive(file: OpenFile, archive: ZipFile) -> list[Sheet]:
    if part := archive.testzip():  # the readers may stop before the end of a part, where its checksum is tested
        raise BadZipFile(f"wrong checksum of {part}")
    if "xl/workbook.bin" in archive.namelist():
        raise UnreadableTextError(f"{file.path}: is in Excel's binary format; save it as .xlsx")
    return ods.sheets_of(archive) if "content.xml" in archive.namelist() else xlsx.sheets_of(archive)


@contextmanager
def _intact(file: OpenFile) -> Iterator[None]:
    try:
        yield
    except LongTextError as error:
        raise too_long(file.path, "a cell") from error
    except _DAMAGE as error:
        raise UnreadableTextError(
            f"{file.path}: not a workbook, or a damaged or locked one ({str(error)[:200] or type(error).__name__}); "
            "save it again as .xlsx without a password, or as CSV"
        ) from error


def _content(file: OpenFile, open_grid: Callable[[], Grid]) -> tuple[Iterator[Line], frozenset[int]]:
    """Return the rows of a sheet, and its hidden columns. This and the rows raise UnreadableTextError."""

    def lines() -> Iterator[Line]:
        with _intact(file):
            for line in grid.unmerged():
                if sum(map(len, line.cells.values())) > LONGEST:
                    raise too_long(file.name, f"row {line.number}")
                yield line

    with _intact(file):
        grid = open_grid()
    return lines(), grid.hidden_columns


def choose(
    file: OpenFile, sheets: Mapping[str, Sheet], beside: Sequence[Place] = ()
) -> tuple[list[ChosenSheet], list[str]]:
    """Return the sheets to read, and the others that have values, each with the reason.

    `beside`: the sheets of the other workbooks, which a flag may name too. Raises UnreadableTextError.
    """
    config = file.config
    places = [*((file.path, name) for name in sheets), *beside]
    wanted, held_out = (named_sheets(value, places) for value in (config.sheet, config.held_out))
    named = [name for name in sheets if (file.path, name) in wanted]
    if config.sheet and not named:
        raise UnreadableTextError(f"{file.name}: no sheet {config.sheet}, it has {', '.join(sheets)[:300] or 'none'}")
    named += [name for name in sheets if (file.path, name) in held_out]
    reasons = {
        name: "not in --data.sheet" if config.sheet else "hidden"
        for name, sheet in sheets.items()
        if name not in named and (config.sheet or sheet.is_hidden)
    }
    read = [name for name in sheets if name not in reasons]
    if len(read) > 1:
        found = {name: first_table(*_content(file, sheets[name].grid), config.wanted) for name in read}
        tables = {name: table for name, table in found.items() if table}
        notes = _notes(file, tables, named)
        if file.rules.rows_apart and len(tables) > 1:
            _check_by_names(file, [name for name in tables if name not in named], notes, [*tables])
        reasons |= dict.fromkeys(notes, "no table like the others")
        # A sheet whose rows are all hidden is read only to count them.
        has_values = [name for name in read if name in tables or next(_content(file, sheets[name].grid)[0], None)]
        read = [name for name in has_values if name not in reasons]
    if file.rules.rows_apart and (
        notes := [name for name in read if name not in named and _DESCRIBING.fullmatch(name)]
    ):
        raise UnreadableTextError(  # beside one more sheet, it might be left out
            f"{file.name}: a protected site does not guess whether the sheet {notes[0]} has records; name those that "
            f"do, as with {shell_flags({'--data.sheet': ','.join(read)})}"
        )
    chosen = [ChosenSheet(name, sheets[name].grid, tuple(other for other in read if other != name)) for name in read]
    return chosen, [f"sheet {name} of {file.path} ({reason})" for name, reason in reasons.items()]


def _notes(file: OpenFile, tables: Mapping[str, SheetTable], named: Sequence[str]) -> list[str]:
    """Return the sheets that only describe the others. Raises UnreadableTextError if one may be data or not.

    No sheet does that is `named` by a flag, or whose columns have the usual names.
    """
    usual = [name for name, table in tables.items() if table.is_named(file.config.wanted)]
    others = [name for name in tables if name not in usual and name not in named]
    if not usual:
        longest = max(tables, key=lambda name: len(tables[name].sample), default="")
        return [name for name in others if _DESCRIBING.fullmatch(name) and name != longest]
    unlike = [name for name in others if not _DESCRIBING.fullmatch(name) and len(tables[name].names) > 1]
    if unlike:
        raise UnreadableTextError(
            f"{file.name}: the sheet {unlike[0]} has other columns than {usual[0]}",
            remedies=[
                Remedy("sheet", ",".join(usual), "leave it out with {}"),
                Remedy("sheet", ",".join([*usual, *unlike]), "read it too with {}"),
            ],
        )
    return others


def _check_by_names(file: OpenFile, unnamed: Sequence[str], notes: Sequence[str], tables: Sequence[str]) -> None:
    """Raise UnreadableTextError unless the names of the `unnamed` sheets alone tell which of them are the `notes`."""
    if {*notes} != {*filter(_DESCRIBING.fullmatch, unnamed)}:
        flag = shell_flags({"--data.sheet": ",".join(name for name in tables if name not in notes)})
        raise UnreadableTextError(
            f"{file.name}: a protected site does not choose sheets by their rows; name them, as with {flag}"
        )


def _read(file: OpenFile) -> Iterator[Batch]:
    file.further_rules = True
    for sheet in [file.sheet] if file.sheet else choose(file, sheets_of(file))[0]:
        file.turn_to(sheet)
        try:
            yield from read_sheet(file, *_content(file, sheet.grid))
        except UnreadableTextError as error:
            remedies = [remedy for remedy in error.remedies if remedy != AS_TEXT]
            if AS_TEXT in error.remedies and sheet.others:  # it has no text, so it may be no part of the data
                remedies.insert(0, Remedy("sheet", ",".join(sheet.others), "leave this sheet out with {}"))
            raise UnreadableTextError(str(error), remedies=remedies) from error


FORMAT = Format("workbook", lambda file: file.suffix in _SUFFIXES, _read, binary=True)
