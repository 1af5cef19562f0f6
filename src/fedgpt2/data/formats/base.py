"""What a format is, and the open file from which it reads."""

import bz2
import codecs
import gzip
import io
import lzma
import re
import sys
import zlib
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from pathlib import PurePosixPath
from typing import IO, Any, TypeVar

from msgspec.structs import replace

from fedgpt2.config import DataSource
from fedgpt2.data.formats.layouts import Layout, Turns
from fedgpt2.data.formats.sheets.cells import ChosenSheet
from fedgpt2.data.page_source import SourceFile
from fedgpt2.data.reading import Rules
from fedgpt2.errors import CorpusError, Remedy, UnreadableTextError, UsageError
from fedgpt2.model.chat.template import Chat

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


class RecordText(str):
    """The text of a record at a protected site. Like a `Chat`, it knows the whole record."""

    records: Sequence[Mapping[str, object]] = ()


Document = str | Chat  # "" for a record without text
Batch = Sequence[Document] | LongDocument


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
        self.clean_forms: tuple[SourceFile, ...] = ()  # see `formats.plain`
        self.needs_scheme_3 = False  # see `Reading`
        self.has_reasoning = False  # whether a column of reasoning is read
        self.has_free_header = False  # see `FREE_HEADER`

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

    def with_records(self, document: Document, *records: Mapping[str, object]) -> Document:
        """Return a document that knows the `records` from which it was read, if the rules need that."""
        if not self.rules.rows_apart:
            return document
        if isinstance(document, Chat):
            return replace(document, records=records)
        text = RecordText(document)
        text.records = records
        return text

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
        return decode(self.name, self.blocks(), self.encoding)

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


# --- Turn the bytes of a file into text with LF line ends and without byte order marks, or say why they are not text.

_MARKS = {  # UTF-32 comes first: its little-endian mark begins like that of UTF-16
    codecs.BOM_UTF32_LE: "utf-32-le",
    codecs.BOM_UTF32_BE: "utf-32-be",
    codecs.BOM_UTF16_LE: "utf-16-le",
    codecs.BOM_UTF16_BE: "utf-16-be",
    codecs.BOM_UTF8: "utf-8",
}
_CONTROL = re.compile("[\x00-\x08\x0e-\x19\x1c-\x1f]")  # without those that logs and old texts have, such as ESC
_MOST_CONTROL = 0.01  # share of the characters; of random bytes, 0.1 are control characters
_STRAY_CONTROL = 2  # so many do not count even in a short file
_END_OF_FILE = "\x1a"  # DOS programs end a text with it
_OPEN_END = re.compile(r"(\r{0,2}\n|\r{1,2}|\x1a)\Z")  # Windows makes "\r\r\n" of a "\r\n" written in text mode
_LONGEST_END = 3  # characters


def encoding_of(head: bytes, given: str) -> str:
    """Return the encoding that the byte order mark in `head` names, or else the `given` one, or else UTF-8."""
    return next((encoding for mark, encoding in _MARKS.items() if head.startswith(mark)), given or "utf-8")


def decode(name: str, blocks: Iterable[bytes], encoding: str) -> Iterator[str]:
    """Yield the text of a file in parts.

    Raises UnreadableTextError at the first block that is not text.
    """
    held = ""  # the end of the last part, whose meaning depends on what follows
    for part in _decoded(name, blocks, encoding):
        text = held + part
        end = _OPEN_END.search(text, max(0, len(text) - _LONGEST_END))
        kept = end.start() if end else len(text)
        held = text[kept:]
        yield with_line_feeds(text[:kept])
    yield with_line_feeds(held.removesuffix(_END_OF_FILE))


def with_line_feeds(text: str) -> str:
    """Return `text` with LF for every line end, and without the byte order marks that joined files leave after one."""
    if "\r" in text:
        text = text.replace("\r\r\n", "\n").replace("\r\n", "\n").replace("\r", "\n")
    return text.replace("\n\ufeff", "\n")


def _decoded(name: str, blocks: Iterable[bytes], encoding: str) -> Iterator[str]:
    decoder = codecs.getincrementaldecoder(encoding)()
    read = 0
    block = b""
    try:
        for block in blocks:
            text = decoder.decode(block)
            if (not read or "\x00" in text) and _is_binary(text):
                raise _not_text(name)
            yield text if read else text.lstrip("\ufeff")
            read += len(block)
        block = b""
        yield decoder.decode(block, final=True)
    except UnicodeError as error:
        if encoding == "utf-8" and _is_binary(block.decode("latin-1")):
            raise _not_text(name) from error
        back = len(error.object) - error.start if isinstance(error, UnicodeDecodeError) else len(block)
        raise UnreadableTextError(
            f"{name}: not {encoding.upper()} text (byte {read + len(block) - back}); save it as UTF-8, or name its "
            "encoding, as in --data.encoding cp1252 for Excel in a Western language"
        ) from error


def _is_binary(text: str) -> bool:
    return len(_CONTROL.findall(text)) > max(_STRAY_CONTROL, _MOST_CONTROL * len(text))


def _not_text(name: str) -> UnreadableTextError:
    advice = "if it is text after all, save it as UTF-8, or name its encoding with --data.encoding"
    if name.lower().endswith(".bin"):
        advice = "if it has tokens, they are not GPT-2's, so name the text that it was made from"
    return UnreadableTextError(f"{name}: not text, but binary data; {advice}")


def known_encoding(encoding: str) -> str:
    """Return Python's name of the value of `--data.encoding`, "" for none. Raises UsageError if it is unknown."""
    if not encoding:
        return ""
    try:
        "".encode(encoding)  # unlike `codecs.lookup`, it refuses codecs such as base64
    except (LookupError, ValueError) as error:
        raise UsageError(f"--data.encoding {encoding}: no such encoding; examples: cp1252, shift_jis, gbk") from error
    name = codecs.lookup(encoding).name
    return f"{name}-le" if name in ("utf-16", "utf-32") else name  # as Windows writes them


# --- Open a file that may be compressed. Its first bytes tell the method, whatever its name is.

ERRORS = (OSError, EOFError, lzma.LZMAError, zlib.error)  # of reading damaged data
_SUFFIXES = (".gz", ".gzip", ".zst", ".zstd", ".xz", ".bz2")


class _Zstd:
    """Reads zstd, also with the windows of `--long=31` that Reddit's dumps have. Damaged data raises OSError."""

    def __init__(self, raw: IO[bytes]) -> None:
        if sys.version_info >= (3, 14):  # imported here, since few texts need it
            from compression import zstd
        else:
            from backports import zstd

        window = zstd.DecompressionParameter.window_log_max
        self._content = zstd.open(raw, options={window: window.bounds()[1]})
        self._error = zstd.ZstdError

    def read(self, size: int) -> bytes:
        try:
            return self._content.read(size)
        except self._error as error:
            raise OSError(str(error)) from error


_METHODS: dict[str, tuple[bytes, Callable[[IO[bytes]], Any]]] = {
    "gzip": (rb"\x1f\x8b", gzip.open),
    "zstd": (rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", _Zstd),  # pzstd begins with a skippable frame
    "xz": (rb"\xfd7zXZ\x00", lzma.open),
    "bzip2": (rb"BZh[1-9]1AY&SY", bz2.open),
}


def decompressed(raw: IO[bytes]) -> tuple[str, IO[bytes]]:
    """Return the method of compression of a seekable file ("" for none), and a stream of its content."""
    start = raw.read(10)
    raw.seek(0)
    for name, (magic, opened) in _METHODS.items():
        if re.match(magic, start):
            return name, opened(raw)
    return "", raw


def without_compression(path: str) -> str:
    """Return a path without a suffix such as `.gz`."""
    suffix = PurePosixPath(path).suffix
    return path.removesuffix(suffix) if suffix.lower() in _SUFFIXES else path
