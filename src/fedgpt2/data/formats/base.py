"""What a format is, and the open file from which it reads."""

import io
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from itertools import chain
from pathlib import PurePosixPath
from typing import IO

from fedgpt2.config import DataSource
from fedgpt2.data.formats.compression import ERRORS, decompressed, without_compression
from fedgpt2.data.formats.decoding import decode, encoding_of
from fedgpt2.data.pages import SourceFile
from fedgpt2.errors import UnreadableTextError

__all__ = ["AS_TEXT", "LONGEST", "SEPARATOR", "Format", "OpenFile", "too_long"]

LONGEST = 16_000_000  # characters of a document, and of a line of a table or of JSON Lines
SEPARATOR = "<|endoftext|>"  # between two documents, in every format
AS_TEXT = "--data.format text reads it as plain text"
_HEAD_BYTES = 1 << 16
_BLOCK_BYTES = 1 << 20


class OpenFile:
    """A file that is read once, in parts. All methods raise UnreadableTextError if it is damaged or not text."""

    def __init__(self, name: str, raw: IO[bytes], config: DataSource) -> None:
        """`name`: its path, for messages; `raw`: its bytes, seekable."""
        self.name = name
        self.raw = raw
        self.config = config
        self.suffix = PurePosixPath(without_compression(name)).suffix.lower()
        self.compression, self._content = decompressed(raw)
        self.head = self._read(_HEAD_BYTES)  # the first bytes of the content
        self.column = ""  # a format of records sets it to the one that it reads
        self.clean_forms: tuple[SourceFile, ...] = ()  # see `formats.plain`

    @cached_property
    def encoding(self) -> str:
        """The name of its encoding."""
        return encoding_of(self.name, self.head, self.config.encoding)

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
            if len(rest) + (part.find("\n") if end else len(part)) > LONGEST:
                raise too_long(self.name, f"line {number}")
            if end:
                yield number, rest + part[:end]
                number, rest = number + part.count("\n"), ""
            rest += part[end:]
        yield number, rest

    def lines(self) -> Iterator[str]:
        """Yield its lines, with their ends."""
        return chain.from_iterable(io.StringIO(part) for _, part in self.whole_lines())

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
    read: Callable[[OpenFile], Iterator[list[str]]]  # yields documents in batches; "" for a record without text


def too_long(name: str, what: str) -> UnreadableTextError:
    """Return the error for a part of the file `name`, such as "line 7", that exceeds `LONGEST`."""
    return UnreadableTextError(f"{name}: {what} has more than {LONGEST:,} characters, the limit; divide it")
