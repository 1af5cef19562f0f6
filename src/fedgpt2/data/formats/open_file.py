"""What a format is, and the open file from which it reads."""

import io
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from pathlib import PurePosixPath
from typing import IO, Any, NamedTuple, Self, TypeVar

from msgspec.structs import replace

from fedgpt2.config import DataSource
from fedgpt2.data.formats.compression import ERRORS, decompressed, without_compression
from fedgpt2.data.formats.encodings import check_stateless, decode, encoding_of, known_encoding, without_marks
from fedgpt2.data.formats.layouts import Layout, Turns
from fedgpt2.data.formats.other_columns import others_of
from fedgpt2.data.formats.record_values import Record
from fedgpt2.data.formats.sheets.cells import ChosenSheet
from fedgpt2.data.formats.split_column import HELD_OUT, SplitColumns, may_hold_sides
from fedgpt2.data.page_source import SourceFile
from fedgpt2.data.reading_rules import Rules
from fedgpt2.errors import CorpusError, Remedy, UnreadableTextError
from fedgpt2.model.chat.messages import Chat, Side

LONGEST = 16_000_000  # characters of a record, and of a document that is kept in memory
SEPARATOR = "<|endoftext|>"  # between two documents, in every format
AS_TEXT = Remedy("format", "text", "{} reads it as plain text")
_HEAD_BYTES = 1 << 16
_BLOCK_BYTES = 1 << 20
_MOST_COLUMNS = 1000  # that are counted; the keys of records may all differ
_USUAL = Rules()

_Record = TypeVar("_Record")


@dataclass(frozen=True)
class LongDocument:
    """A document of any length. Its parts must be read before the next batch."""

    parts: Iterator[str]


class Numbered(list[_Record]):
    """A batch of records that knows the line in which each begins."""

    def __init__(self, records: Iterable[_Record], lines: Sequence[int]) -> None:
        super().__init__(records)
        self.lines = lines


class FileRow(NamedTuple):
    """A row of a table or a value of a JSON file, before any layout is applied to it."""

    place: str  # such as "line 7"
    value: object  # a mapping from columns to cells; in JSON also a string or a list
    origin: int = 0  # from 1, the number of the JSON value that holds this row and others; 0 if it stands alone
    has_only_text: bool = False  # whether its format spells lists and objects as text, as CSV does


class RecordText(str):
    """The text of a record that has other columns. Its fields are those of a `Chat`."""

    __slots__ = ("others", "place", "side")
    place: str
    others: dict[str, Any]
    side: Side

    @classmethod
    def of(cls, text: str, place: str, others: dict[str, Any], side: Side) -> Self:
        """Return `text` with these fields."""
        made = cls(text)
        made.place, made.others, made.side = place, others, side
        return made


Document = str | Chat  # a `RecordText`, or a bare string without other columns; "" for a record without text
Batch = Sequence[Document] | LongDocument


def is_marked_held_out(document: Document) -> bool:
    """Whether the record of a document says that it is for validation or a test."""
    return getattr(document, "side", "") in HELD_OUT


class OpenFile:
    """A file that is read once, in parts. All methods raise UnreadableTextError if it is damaged or not text."""

    may_have_wide_title = True  # see `below_wide_title`

    def __init__(self, name: str, raw: IO[bytes], config: DataSource, rules: Rules = _USUAL) -> None:
        """`name`: its path, for messages; `raw`: its bytes, seekable."""
        self.path = name
        self.name = name  # with that of the sheet
        self.sheet: ChosenSheet | None = None  # None for all that are chosen, if it is a workbook
        self.raw = raw
        self.config = config
        self.rules = rules
        self.suffix = PurePosixPath(without_compression(name)).suffix.lower()
        self.compression, self._content = decompressed(raw)
        self.head = self._read(_HEAD_BYTES)  # the first bytes of the content
        # What its format finds while it reads:
        self.columns: dict[str, None] = {}  # with text, in the order in which they were met
        self.layouts: dict[str, None] = {}  # the columns of each layout of conversations
        self.unread: Counter[str] = Counter()  # other columns -> records that have a value in them
        self.changes: Counter[str] = Counter()  # other guesses, each as the words after its amount
        self.unusable: dict[str, UnreadableTextError] = {}  # columns -> the refusal of their first such cell
        self.clean_forms: tuple[SourceFile, ...] = ()  # see `formats.plain_text`
        self.further_rules = False  # see `Reading`
        self.has_reasoning = False  # whether a column of reasoning is read
        self.has_free_header = False  # see `Reading`
        self.split_columns = SplitColumns()
        self.rows: list[FileRow] = []  # all of them, but only at a protected site
        self.around: dict[str, object] = {}  # the other keys of the JSON object whose list holds all rows
        self.outside: Counter[str] = Counter()  # hidden columns, and other values that no row has -> their number

    def adapted(self, layout: Layout | Turns) -> Layout | Turns:
        """Return the layout by which its records are read. A subclass may change the one that the columns suggest."""
        return layout

    def leave_out(self, record: Mapping[str, object], read: Container[str]) -> None:
        """Count the values of a record that are not `read`."""
        unread = self.unread
        for name, value in record.items():
            if (
                name not in read
                and value is not None
                and value != ""
                and (name in unread or len(unread) < _MOST_COLUMNS)
            ):
                unread[name] += 1

    def place(self, number: int, line: int = 0) -> str:
        """Name the place of a record by its `line`, or if that is unknown, by its `number`; both count from 1."""
        return f"{'row' if self.sheet else 'line'} {line}" if line else f"record {number}"

    def with_records(self, document: Document, place: str, read: Container[str], *records: Record) -> Document:
        """Return a document with its place, and with the other columns and the side of its `records`.

        `read`: the columns of which it is made. Of several records, the first value of each other column counts, and
        one that is held out takes the others with it.
        """
        others: dict[str, Any] = {}
        side: Side = ""
        for record in records:
            if own := others_of(record, read):
                others = own | others if others else own
                side = side if side in HELD_OUT else self._side_of(own) or side
        if isinstance(document, Chat):
            return replace(document, place=place, others=others, side=side)
        return RecordText.of(document, place, others, side) if others else document

    def _side_of(self, others: Record) -> Side:
        if not any(map(may_hold_sides, others)):
            return ""
        side = self.split_columns.side_of(others)
        if not self.config.held_out:
            self.split_columns.check(self.name, rows_apart=self.rules.rows_apart)
        return side

    @cached_property
    def encoding(self) -> str:
        """The name of its encoding. Raises UsageError if `--data.encoding` is unknown."""
        return encoding_of(self.head, known_encoding(self.config.encoding))

    @cached_property
    def start(self) -> str:
        """The text with which it begins, from up to 64 KiB."""
        parts = decode(self.name, [self.head], self.encoding)
        return "".join(parts) if self.is_short else next(parts)

    @property
    def is_short(self) -> bool:
        """Whether `head` and `start` are the whole file."""
        return len(self.head) < _HEAD_BYTES

    def blocks(self) -> Iterator[bytes]:
        """Yield its decompressed bytes."""
        return chain([self.head], iter(lambda: self._read(_BLOCK_BYTES), b""))

    def text(self) -> Iterator[str]:
        """Yield its text in parts, with LF line ends."""
        parts = decode(self.name, self.blocks(), self.encoding)
        if not self.rules.rows_apart:
            return parts
        check_stateless(self.name, self.encoding, known_encoding(self.config.encoding))
        return map(without_marks, parts)

    def whole_lines(self) -> Iterator[tuple[int, str]]:
        """Yield its text in parts that end with a line, each with the number of its first line."""
        number, rest = 1, ""
        for part in self.text():
            end = part.rfind("\n") + 1
            if is_too_long(rest + part.partition("\n")[0]):
                raise too_long(self.name, f"line {number}")
            if end:
                yield number, rest + part[:end]
                number, rest = number + part.count("\n"), ""
            rest += part[end:]
        yield number, rest

    def lines(self) -> Iterator[str]:
        """Yield its lines, with their ends."""
        return chain.from_iterable(io.StringIO(part) for _, part in self.whole_lines())

    def turn_to(self, sheet: ChosenSheet) -> None:
        """Let it stand for one sheet of its workbook from now on."""
        self.sheet = sheet
        self.name = f"sheet {sheet.name} of {self.path}"
        self.unusable = {}

    def _read(self, size: int) -> bytes:
        try:
            return self._content.read(size)
        except ERRORS as error:
            raise UnreadableTextError(
                f"{self.name}: its {self.compression} data is damaged or cut ({error})"
            ) from error


@dataclass(frozen=True)
class Format:
    """A kind of file that holds documents."""

    title: str
    recognises: Callable[[OpenFile], bool]  # by name and first bytes
    read: Callable[[OpenFile], Iterator[Batch]]
    binary: bool = False  # whether it has no encoding


@contextmanager
def within_limits(name: str) -> Iterator[None]:
    """Raise UnreadableTextError if the file `name` exhausts the stack, and CorpusError if it exhausts the memory."""
    try:
        yield
    except RecursionError as error:  # the parser has just managed a value, but not the code that goes through it
        raise UnreadableTextError(f"{name}: a record is nested hundreds of levels deep; remove it") from error
    except MemoryError as error:  # which is no fault of the file: another machine may read it
        advice = "write it again with smaller records, or with fewer in a row group or batch"
        raise CorpusError(f"{name}: reading it exceeds this machine's limit of memory; {advice}") from error


def is_too_long(text: str) -> bool:
    """Whether `text` exceeds `LONGEST`. An escape of JSON counts as the character that it stands for."""
    return len(text) > LONGEST and len(text) - len("u0000") * min(text.count("\\u"), LONGEST) > LONGEST


def too_long(name: str, what: str) -> UnreadableTextError:
    """Return the error for a part of the file `name`, such as "line 7", that exceeds `LONGEST`."""
    return UnreadableTextError(f"{name}: {what} has more than {LONGEST:,} characters, the limit; divide it")
