"""The file in which a run keeps its records, or what stands for them. spec/records.md defines it.

    the body: see `Header.kind`
    the `Header`, as a frame
    the BLAKE3 of the body and of the header, the size of the body, and `FORM` (`_END`)

Methods raise CorpusError unless they say otherwise.
"""

import struct
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property, partial
from itertools import accumulate
from pathlib import Path
from typing import Literal

import blake3
import msgspec
from msgspec import Struct

from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.files.listing import ListedFile, Listing, local_file
from fedgpt2.data.files.shards import Shards
from fedgpt2.data.page_source import SourceFile
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.frames import batches_of, frame, values_in
from fedgpt2.data.records.tables import Contents, Findings, OnRead, Table
from fedgpt2.errors import CorpusError
from fedgpt2.system.storage.files import disk_errors, fsync_folder, make_private, replace_durably

FORM = 1
MOST_BYTES = 1 << 30  # of the files of a data set whose records are kept
RECORDS = "records"  # the name of the file in the folder `--data.kept_rows`
_END = struct.Struct("<16s16sQI")
_BLOCK_BYTES = 4 << 20


class Original(Struct, frozen=True):
    """A file from which records were read; see `ListedFile`."""

    path: str
    size: int
    version: str
    sha256: str


class KeptTable(Struct, frozen=True):
    """A file or a sheet among kept records."""

    name: str
    start: int  # of its frames in the body
    stop: int
    findings: Findings


class Header(Struct, frozen=True, kw_only=True):
    """What a file of kept records is from.

    Its `kind` says what the body has: "records" are frames of batches. "files" are the parquet files themselves, since
    their row groups are the pages. "pages" are frames with the parts of a prepared file, if a migration had only that.
    """

    kind: Literal["records", "files", "pages"] = "records"
    key: str = ""  # tells these records from all others, in the cache too
    reader: str = ""  # the version of the readers
    template: str = ""  # the digest of the chat template for which they were read, if there was one
    settings: dict[str, str] = {}  # those of `READING` that were set
    originals: list[Original] = []
    name: str = ""  # with the next five, see `Listing`
    summary: str = ""
    remote: bool = False
    beside: list[str] = []
    validation: list[str] = []
    splits: dict[str, Split] = {}
    contents: Contents = Contents([])
    tables: list[KeptTable] = []


@dataclass(frozen=True)
class Kept:
    """An open file of kept records."""

    file: ListedFile  # under its full path
    header: Header
    _body: ListedFile
    _body_digest: bytes
    missing: tuple[str, ...] = ()  # the paths of the originals that are gone

    @classmethod
    def at(cls, path: Path) -> "Kept | None":
        """Open the file at `path`, if there is one."""
        return cls.of(local_file(str(path), path)) if path.is_file() else None

    @classmethod
    def of(cls, file: ListedFile) -> "Kept":
        """Open a file."""
        end = max(0, file.size - _END.size)
        of_body, digest, size, form = _END.unpack(file.read(end, file.size).ljust(_END.size))
        if size > end or _digest([file.read(size, end)]) != digest:
            raise _damaged(file)
        if form != FORM:
            raise CorpusError(f"{file.path}: was written by a later version of fedgpt2; install that version")
        return cls(
            file, msgspec.convert(next(values_in(file.read, size, end)), Header), replace(file, size=size), of_body
        )

    @cached_property
    def is_intact(self) -> bool:
        """Whether the body is the one that was written."""
        return _digest(blocks_of(self._body)) == self._body_digest

    def records(self, rules: Rules) -> "KeptRecords":
        """Return the records, if that is its kind."""
        self._check()
        return KeptRecords(self, rules)

    def pages(self) -> Iterator[bytes]:
        """Yield the parts of the prepared file, if that is its kind."""
        self._check()
        return values_in(self.file.read, 0, self._body.size)

    def listing(self) -> Listing:
        """Return the listing of the originals, which can be read only if they were kept themselves."""
        header = self.header
        starts = accumulate((each.size for each in header.originals), initial=0)
        files = [
            ListedFile(each.path, each.size, each.version, partial(self._read_copy, each.path, start))
            for each, start in zip(header.originals, starts, strict=False)
        ]
        by_path = {file.path: file for file in files}
        entries = [SourceFile(each.path, each.size, each.sha256) for each in header.originals]
        entries = [entry for entry in entries if entry.path not in header.validation]
        shards = partial(Shards, header.name, entries, lambda entry, *span: by_path[entry.path].read(*span))
        listing = Listing(header.name, header.name, header.summary, files, header.beside, shards)
        return replace(listing, remote=header.remote, validation=frozenset(header.validation), splits=header.splits)

    def copy_to(self, path: Path) -> None:
        """Do as `store` with this file, unless it lies at `path`."""
        with disk_errors(path):
            is_there = path.exists() and Path(self.file.path).exists() and path.samefile(self.file.path)
        if not is_there:
            self._check()
            store(path, blocks_of(self.file))

    def _read_copy(self, name: str, offset: int, start: int, stop: int) -> bytes:
        if self.header.kind != "files":
            raise CorpusError(f"{name}: is needed for this, and is gone; put it back")
        self._check()
        return self.file.read(offset + start, offset + stop)

    def _check(self) -> None:
        if not self.is_intact:
            raise _damaged(self.file)


@dataclass(frozen=True)
class KeptRecords:
    """The `Records` of a `Kept` file."""

    kept: Kept
    rules: Rules

    @property
    def contents(self) -> Contents:
        """See `Records`."""
        return self.kept.header.contents

    @contextmanager
    def open(self, number: int, on_read: OnRead = lambda _: None) -> Iterator[Table]:
        """See `Records`."""
        table = self.kept.header.tables[number]
        size = self.contents.headings[number].size

        def read(start: int, stop: int) -> bytes:
            on_read(size * (stop - start) // (table.stop - table.start))
            return self.kept.file.read(start, stop)

        yield Table(
            table.name, self.rules, batches_of(values_in(read, table.start, table.stop)), lambda: table.findings
        )


class Body:
    """Counts and hashes the body of a new file."""

    def __init__(self) -> None:
        self.size = 0
        self._hash = blake3.blake3()

    def add(self, part: bytes) -> bytes:
        """Note the next part, and return it."""
        self.size += len(part)
        self._hash.update(part)
        return part

    def end(self, header: Header) -> bytes:
        """Return the bytes that complete the file."""
        raw = frame(msgspec.to_builtins(header))
        return raw + _END.pack(self._hash.digest(16), _digest([raw]), self.size, FORM)


def with_end(parts: Iterable[bytes], header: Header) -> Iterator[bytes]:
    """Yield the parts of the file that has a body of these `parts`."""
    body = Body()
    yield from map(body.add, parts)
    yield body.end(header)


def store(path: Path, parts: Iterable[bytes]) -> None:
    """Replace the file at `path` at once, and for its owner only. Also raises DiskFullError or RunDirectoryError."""
    with disk_errors(path):
        make_private(path.parent)
        fsync_folder(path.parent.parent)
    replace_durably(path, parts, mode=0o600)


def discard(path: Path) -> None:
    """Remove the file at `path`, if there is one. Raises RunDirectoryError."""
    with disk_errors(path):
        path.unlink(missing_ok=True)


def blocks_of(file: ListedFile) -> Iterator[bytes]:
    """Yield the bytes of a file."""
    return (file.read(start, min(file.size, start + _BLOCK_BYTES)) for start in range(0, file.size, _BLOCK_BYTES))


def _digest(parts: Iterable[bytes]) -> bytes:
    whole = blake3.blake3()
    for part in parts:
        whole.update(part)
    return whole.digest(16)


def _damaged(file: ListedFile) -> CorpusError:
    return CorpusError(
        f"{file.path}: is damaged; restore it from a backup, or delete it to read the data's files again"
    )
