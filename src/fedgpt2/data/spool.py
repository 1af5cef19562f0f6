"""Read all files of a text once, and write their documents one after another into a file, with an index in another.

Nothing is tokenised, and only a batch of documents is in memory at a time.
"""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from pathlib import PurePosixPath
from typing import IO

import blake3
import numpy as np
from numpy.typing import NDArray

from fedgpt2.config import DataSource
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.base import LONGEST, SEPARATOR, OpenFile, too_long
from fedgpt2.data.formats.decoding import with_line_feeds
from fedgpt2.data.formats.plain import separated
from fedgpt2.data.listing import ListedFile, Listing
from fedgpt2.data.pages import SourceFile
from fedgpt2.data.splits import Split, splits_of
from fedgpt2.errors import UnreadableTextError

__all__ = ["ENTRY", "START", "Entries", "Progress", "Spool", "check_files"]

START = b"\xff"  # stands before each document; UTF-8 has no such byte
# `size`: bytes in the spool, 0 for a document without text; `hash`: of the text without white space at its ends
ENTRY = np.dtype([("offset", "<i8"), ("size", "<i4"), ("hash", "<u8"), ("split", "u1")])
_ENTRIES = 1 << 17  # of the index that are read at a time

Entries = NDArray[np.void]
Progress = Callable[[float], None]  # gets the share of the work that is done, 0 to 1


@dataclass
class Spool:
    """The documents of a text, in the order of the files. All methods may raise OSError."""

    text: IO[bytes]
    index: IO[bytes]
    size: int = 0  # bytes of `text`
    documents: int = 0  # entries of `index`
    copied: int = 0  # documents of files that repeat another; they are not in the index
    cleaned: bool = False  # whether a record had a separator or other line ends
    readings: Counter[str] = field(default_factory=Counter)  # see `Account`
    held_out_files: list[str] = field(default_factory=list)
    left_out_files: list[str] = field(default_factory=list)
    starts: dict[str, int] = field(default_factory=dict)  # path of each file that is used -> offset of its text
    clean_forms: list[tuple[SourceFile, ...]] = field(default_factory=list)  # of each file, the one to list first
    _files: dict[tuple[Split, bytes], str] = field(default_factory=dict)  # split and hash of the documents -> path

    def fill(self, listing: Listing, config: DataSource, progress: Progress) -> None:
        """Read the files. Raises UnreadableTextError for one that is damaged or not text, CorpusError."""
        done, total = 0, max(1, listing.size)

        def on_read(size: int) -> None:
            nonlocal done
            done += size
            progress(min(1.0, done / total))

        self.left_out_files += (f"{path} (not data)" for path in listing.beside)
        for listed, split in zip(listing.files, splits_of([file.path for file in listing.files]), strict=True):
            with listing.open(listed, on_read) as raw:
                self._add_file(OpenFile(listed.path, raw, config), listed.size, split)
        self.text.flush()

    def entries(self) -> Iterator[tuple[int, Entries]]:
        """Yield the index in parts, each with the number of its first document."""
        for first in range(0, self.documents, _ENTRIES):
            self.index.seek(first * ENTRY.itemsize)
            yield first, np.frombuffer(self.index.read(_ENTRIES * ENTRY.itemsize), dtype=ENTRY)

    def read(self, offset: int, size: int) -> bytes:
        """Read bytes of the text."""
        return os.pread(self.text.fileno(), size, offset)

    def _add_file(self, file: OpenFile, size: int, split: Split) -> None:
        before, kind, whole = (self.size, self.documents), format_of(file), blake3.blake3()
        for batch in kind.read(file):
            whole.update(self._add(self._clean(file, batch), split))
        added = self.documents - before[1]
        # a file of one document counts as that document, like a record
        first = self._files.setdefault((split, whole.digest()), file.name) if added > 1 else file.name
        if first != file.name:
            self._go_back(*before)
            self.copied += added
            self.left_out_files.append(f"{file.name} (a copy of {first})")
            return
        self.starts[file.name] = before[0]
        self.readings[_reading(file, kind.title)] += 1
        self.held_out_files += [file.name] * (split is not Split.TRAIN)
        # scheme 1 reads UTF-8 with a byte order mark rightly, and lists it as it is
        as_it_is = not file.compression and file.head.startswith("\ufeff".encode())
        self.clean_forms.append(tuple(sorted(file.clean_forms, key=lambda form: not as_it_is or form.size != size)))

    def _clean(self, file: OpenFile, batch: list[str]) -> list[bytes]:
        """Return documents as UTF-8, with LF line ends and divided at separators; b"" for one without text."""
        if max(map(len, batch), default=0) > LONGEST:
            raise too_long(file.name, "a document")
        joined = "\0".join(batch)
        if "\r" in joined or "\n\ufeff" in joined or SEPARATOR in joined:
            self.cleaned = True
            texts = map(with_line_feeds, batch)
            batch = [part for text in texts for part in ((separated(text) or [""]) if SEPARATOR in text else [text])]
        try:
            encoded = [text.encode() for text in batch]
        except UnicodeEncodeError:  # half of a surrogate pair, as JSON has where a text was cut within an emoji
            encoded = [text.encode("utf-16", "surrogatepass").decode("utf-16", "replace").encode() for text in batch]
        return [b"" if text.isspace() else text for text in encoded]

    def _add(self, documents: Sequence[bytes], split: Split) -> bytes:
        """Append documents; returns their hashes."""
        hashes = b"".join([blake3.blake3(text.strip()).digest(8) for text in documents])
        entries = np.empty(len(documents), dtype=ENTRY)
        lengths = np.fromiter(map(len, documents), np.int64, len(documents))
        sizes = lengths + (lengths > 0)
        entries["offset"], entries["size"] = self.size + np.cumsum(sizes) - sizes, sizes
        entries["hash"], entries["split"] = np.frombuffer(hashes, "<u8"), split
        self.index.write(entries.tobytes())
        self.size += self.text.write(START.join([b"", *filter(None, documents)]))
        self.documents += len(documents)
        return hashes

    def _go_back(self, size: int, documents: int) -> None:
        self.size, self.documents = size, documents
        self.text.truncate(self.text.seek(size))
        self.index.truncate(self.index.seek(documents * ENTRY.itemsize))


def _reading(file: OpenFile, title: str) -> str:
    encoding = "" if title == "parquet" or file.encoding == "utf-8" else f" in {file.encoding}"
    return (
        f"{title}{encoding}{file.compression and ' under '}{file.compression}{file.column and ', column '}{file.column}"
    )


def check_files(listing: Listing, config: DataSource) -> None:
    """Look at the start of each local file, so that one that is not text is refused before any is read whole.

    Raises UnreadableTextError, CorpusError or UsageError.
    """
    for listed in () if listing.remote else listing.files:
        try:
            with listing.open(listed) as raw:
                format_of(OpenFile(listed.path, raw, config))
        except UnreadableTextError as error:
            raise UnreadableTextError(f"{error}{_without(listing, listed)}") from error


def _without(listing: Listing, refused: ListedFile) -> str:
    """Return advice on how to name the files but for those with the suffix of `refused`; "" if a glob cannot."""
    suffixes = Counter(PurePosixPath(file.path).suffix for file in listing.files)
    del suffixes[PurePosixPath(refused.path).suffix], suffixes[""]
    if not suffixes or not listing.pattern.endswith("*"):
        return ""
    return f"; --data.source '{listing.pattern}{suffixes.most_common(1)[0][0]}' leaves it out"
