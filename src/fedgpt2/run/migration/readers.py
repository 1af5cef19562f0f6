"""Read a file as an earlier release did. Each reader is today's, but for what has changed since.

    up to 0.8   A workbook was the CSV text of its bare values, with all visible sheets joined.
                A title of several cells was taken for the header.
                The classes of a table were their numbers.
                Single messages began a conversation wherever their id changed, and kept the order of the file.
    up to 0.7   The float 2.0 kept its decimal, a date its time, and a float of 32 bits had the digits of 64.

No further reading is added here, since runs keep their records. The functions block, and raise UnreadableTextError.
"""

import abc
import codecs
import csv
import io
import json
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass, field, replace
from datetime import datetime
from typing import IO, TYPE_CHECKING, Any

from fedgpt2.config import DataSource
from fedgpt2.data.files.listing import ListedFile, Listing
from fedgpt2.data.formats import FORMATS, delimited, format_of
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.layouts import Layout, Turns
from fedgpt2.data.formats.messages import CONTENTS, as_turns
from fedgpt2.data.formats.open_file import Document, LongDocument, OpenFile, within_limits
from fedgpt2.data.formats.record_values import Record, as_json, as_text, first_named, is_missing
from fedgpt2.data.formats.typed_tables import table_documents
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.tables import FileRecords, Findings, OnRead, Table, findings_of
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.chat.messages import Chat, Message

if TYPE_CHECKING:
    from python_calamine import CalamineWorkbook

Release = tuple[int, ...]

RELEASES: tuple[Release, ...] = ((0, 8), (0, 7))  # the last of each reading
_WORKBOOKS = (".xlsx", ".xlsm", ".xlsb", ".xls", ".ods")
_GROUPS = ("conversation_id", "dialog_id", "dialogue_id", "chat_id", "thread_id", "session_id", "conv_id")


class MixedRecords(FileRecords, abc.ABC):
    """The `Records` of files, of which some are read as before: each as one table, whatever sheets it has."""

    def __init__(self, files: Files) -> None:
        self._former = {listed.path for listed in files.listing.files if self.is_former(listed)}
        super().__init__(files.listing, files.config, files.rules)

    @abc.abstractmethod
    def is_former(self, listed: ListedFile) -> bool:
        """Whether a file is read as before."""

    @abc.abstractmethod
    def open_former(self, listed: ListedFile) -> AbstractContextManager[Table]:
        """Open such a file."""

    def open(self, number: int, on_read: OnRead = lambda _: None) -> AbstractContextManager[Table]:
        """See `Records`."""
        listed = self.listing.files[number]
        return self.open_former(listed) if listed.path in self._former else super().open(number, on_read)

    def _with_sheets(self, listing: Listing) -> tuple[Listing, list[str]]:
        others = [listed for listed in listing.files if listed.path not in self._former]
        sheets, left_out = super()._with_sheets(replace(listing, files=others))
        places = {listed.path: place for place, listed in enumerate(listing.files)}
        files = [*sheets.files, *(listed for listed in listing.files if listed.path in self._former)]
        return replace(listing, files=sorted(files, key=lambda listed: places[listed.path])), left_out


class FormerRecords(MixedRecords):
    """The `Records` of files as `release` has read them."""

    def __init__(self, files: Files, release: Release) -> None:
        self._files = files
        self._release = release
        super().__init__(files)

    def is_former(self, listed: ListedFile) -> bool:
        """See `MixedRecords`."""
        with self._opened(listed) as file:
            return file.has_records

    @contextmanager
    def open_former(self, listed: ListedFile) -> Iterator[Table]:
        """See `MixedRecords`."""
        with self._opened(listed) as file:
            read, batches = file.documents()

            def findings() -> Findings:
                return findings_of(read, "rows as an earlier version read them", listed)

            yield Table(listed.path, self.rules, batches, findings)

    @contextmanager
    def _opened(self, listed: ListedFile) -> Iterator["FormerFile"]:
        files = self._files
        with files.listing.open(listed) as raw, within_limits(listed.path):
            yield FormerFile(listed.path, raw, files.config, files.rules, self._release)


class FormerFile(OpenFile):
    """A file that is read as `release` did."""

    may_have_wide_title = False

    def __init__(self, name: str, raw: IO[bytes], config: DataSource, rules: Rules, release: Release) -> None:
        super().__init__(name, raw, config, rules)
        self.release = release

    @property
    def keeps_decimals(self) -> bool:
        """Whether floats and dates are spelt as JSON has them."""
        return self.release <= (0, 7)

    @property
    def has_records(self) -> bool:
        """Whether it has a format that an earlier release may have read otherwise."""
        return self._is_workbook or format_of(self) not in (FORMATS["text"], FORMATS["tokens"])

    def adapted(self, layout: Layout | Turns) -> Layout | Turns:
        """See `OpenFile`."""
        if isinstance(layout, Layout):
            return _SpeltLayout(**vars(layout)) if self.keeps_decimals else layout
        former = replace(layout, group=first_named([layout.group], _GROUPS), order="")
        return _AdjacentTurns(**vars(former), keeps_decimals=self.keeps_decimals)

    def documents(self) -> tuple["FormerFile", Iterator[Sequence[Document]]]:
        """Return the file that has the findings of the reader, and the batches. Only if it `has_records`."""
        if self._is_workbook:
            text = io.BytesIO(codecs.BOM_UTF8 + _as_csv(self).encode())
            table = FormerFile(f"{self.name}.csv", text, self.config, self.rules, self.release)
            table.further_rules = True
            return table, delimited.read(",", table)
        kind = format_of(self)
        if kind in (FORMATS["parquet"], FORMATS["arrow"]):
            return self, _without_class_names(self, is_parquet=kind is FORMATS["parquet"])
        return self, (batch for batch in kind.read(self) if not isinstance(batch, LongDocument))

    @property
    def _is_workbook(self) -> bool:
        return self.config.format == "xlsx" or self.suffix in _WORKBOOKS


class _SpeltLayout(Layout):
    def chat(self, record: Record, changes: set[str]) -> Chat:
        return super().chat(_spelt(record), changes)


@dataclass(frozen=True)
class _AdjacentTurns(Turns):
    keeps_decimals: bool = False
    _ids: list[object] = field(default_factory=list)  # of the conversations so far

    def messages(self, record: Record, changes: set[str]) -> list[Message]:
        return super().messages(_spelt(record) if self.keeps_decimals else record, changes)

    def conversation(self, record: Record) -> str:
        if self._ids[-1:] != [record.get(self.group)]:
            self._ids.append(record.get(self.group))
        return str(len(self._ids))


def _spelt(record: Record) -> Record:
    """Return a record with texts for the floats and dates in its columns, and in the contents of its messages."""

    def text(value: object) -> object:
        if isinstance(value, float) and not is_missing(value):
            return json.dumps(value)
        return as_json(value) if isinstance(value, datetime) else value

    def message(turn: Any) -> object:  # noqa: ANN401  (any JSON value)
        if not isinstance(turn, dict):
            return turn
        return turn | {key: text(turn[key]) for key in CONTENTS if key in turn}

    return {
        name: list(map(message, value)) if isinstance(value, list) and as_turns(value) else text(value)
        for name, value in record.items()
    }


def _without_class_names(file: FormerFile, *, is_parquet: bool) -> Iterator[Sequence[Document]]:
    import pyarrow  # imported here, since that takes 0.5 s
    import pyarrow.parquet

    content = pyarrow.py_buffer(b"".join(file.blocks()))
    try:
        if is_parquet:
            table = pyarrow.parquet.read_table(content, use_threads=False, page_checksum_verification=True)
        else:
            opened = pyarrow.ipc.open_file if file.head.startswith(b"ARROW1") else pyarrow.ipc.open_stream
            table = opened(content).read_all()
        table.validate(full=True)
        widens = file.keeps_decimals
        fields = [
            each.with_type(pyarrow.float64()) if widens and each.type == "float" else each for each in table.schema
        ]
        table = table.cast(pyarrow.schema(fields))

        def batches(names: Sequence[str]) -> Any:  # noqa: ANN401  (pyarrow has no types)
            return table.select(list(dict.fromkeys(names))).to_batches(SAMPLE_ROWS)

        if table.num_rows:
            yield from table_documents(file, pyarrow.schema(fields), batches, batches)
    except (pyarrow.ArrowException, OSError, ValueError, LookupError) as error:
        raise UnreadableTextError(f"{file.name}: not a table, or damaged") from error


def _as_csv(file: OpenFile) -> str:
    """Return the visible sheets of a workbook, one after the other."""
    import python_calamine as calamine

    text = io.StringIO()
    try:
        book = calamine.load_workbook(io.BytesIO(b"".join(file.blocks())))
        for sheet in book.sheets_metadata:
            if sheet.visible == calamine.SheetVisibleEnum.Visible and sheet.typ == calamine.SheetTypeEnum.WorkSheet:
                rows = _cells(book, sheet.name, has_ranges=file.suffix != ".ods")
                csv.writer(text, quoting=csv.QUOTE_ALL).writerows(map(as_text, row) for row in rows)
    except calamine.CalamineError as error:
        raise UnreadableTextError(f"{file.name}: not a workbook, or damaged") from error
    return text.getvalue()


def _cells(book: "CalamineWorkbook", name: str, *, has_ranges: bool) -> list[list[Any]]:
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
