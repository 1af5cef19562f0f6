"""A text that was read once and lies in the cache as one file, from which any page can be read at once.

the pages, as UTF-8 with a byte 0xFF before each document (`spool`), or as rows of tokens (`data.packing`)
for each page of the pools assign, score and report: its start, its size, and its BLAKE3 (`_PAGE`)
the `Sides` of a text, as MessagePack
the `Header`, as JSON
the BLAKE3 of the header, and its size (`_END`)

A migrated run may keep such a file in place of its records (`records.kept`), so a new field needs a default.
"""

import hashlib
import os
import struct
import weakref
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import IO

import blake3
import msgspec

from fedgpt2.batch import MARKED
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.held_out_rows import Sides
from fedgpt2.data.page_source import CONVERSATIONS, PAGE_DOCUMENTS, Pool, SourceFile, check_page
from fedgpt2.data.preparation.division import Division
from fedgpt2.data.preparation.spool import START, Spool, decoded
from fedgpt2.data.reading_report import Account
from fedgpt2.data.reading_rules import Reading
from fedgpt2.errors import CorpusError
from fedgpt2.model.chat.template import ChatTemplate

RENDERED = "rendered"  # name of a source of whole conversations as text, which no run uses before it is packed
_PAGE = struct.Struct("<QQ16s")
_END = struct.Struct("<16sQ")
_BYTES_PER_TOKEN = 6  # more than most texts have, so that few pages have fewer tokens than estimated


class Header(msgspec.Struct, frozen=True):
    """What is known of a prepared text."""

    name: str  # of the source in the manifest
    forms: Sequence[Sequence[SourceFile]]  # for each entry of the manifest, those that stand for the same text
    pools: Mapping[Pool, int]
    table: int  # offset of the table of pages
    starts: Mapping[str, int]  # see `Division`
    account: Account
    reading: Reading
    sides: tuple[int, int] = (0, 0)  # offset and size of the `Sides`, which are seldom needed


def finish(spool: Spool, division: Division, name: str, template: ChatTemplate | None) -> None:
    """Append the table of pages and the header to the text of a spool. `name`: "text", `DOCUMENTS` or `RENDERED`."""
    table, streams = append_table(spool.text, division.pages)
    pools = {pool: len(division.pages[pool]) for pool in Pool}
    forms = spool.clean_forms if name == "text" else streams
    used = template if spool.rendered else None
    reading = Reading(
        further_rules=spool.further_rules,
        template=used,
        suits_slots=spool.suits_slots,
        variables=spool.variables.usual(),
        system=spool.system,
        split=spool.split,
        free_header=spool.free_header,
    )
    sides = spool.text.tell(), spool.text.write(msgspec.msgpack.encode(division.sides))
    append_header(spool.text, Header(name, forms, pools, table, division.starts, division.account, reading, sides))


def append_table(
    file: IO[bytes], pages: Mapping[Pool, Sequence[tuple[int, int]]]
) -> tuple[int, list[tuple[SourceFile, ...]]]:
    """Append the table of the `pages`, bytes [start, stop) of `file`; return its offset, and the pools as `forms`."""
    file.flush()
    table = file.seek(0, os.SEEK_END)
    streams: list[tuple[SourceFile, ...]] = []
    for pool in Pool:
        whole = hashlib.sha256()
        size = 0
        for start, stop in pages[pool]:
            page = os.pread(file.fileno(), stop - start, start)
            file.write(_PAGE.pack(start, len(page), _digest(page)))
            whole.update(page)
            size += len(page)
        streams.append((SourceFile(pool.value, size, whole.hexdigest()),))
    return table, sorted(streams)


def append_header(file: IO[bytes], header: Header) -> None:
    """Append the header, which completes the file."""
    raw = msgspec.json.encode(header)
    file.writelines((raw, _END.pack(_digest(raw), len(raw))))
    file.flush()


class _File:
    """An open file, which stays readable if the cache removes it."""

    def __init__(self, file: IO[bytes], path: Path) -> None:
        self.path, self._descriptor = path, os.dup(file.fileno())
        weakref.finalize(self, os.close, self._descriptor)
        self.size = os.fstat(self._descriptor).st_size

    def read(self, offset: int, size: int) -> bytes:
        """Read bytes; none if the range is not within the file. Raises CorpusError."""
        try:
            return os.pread(self._descriptor, size, offset) if 0 <= offset <= self.size - size else b""
        except OSError as error:
            raise CorpusError(f"{self.path}: cannot be read ({error.strerror})") from error


@dataclass(frozen=True)
class PreparedSource:
    """The pages of a prepared text. In a source of `DOCUMENTS`, a page may begin and end within a document."""

    header: Header
    listed: Sequence[SourceFile]
    store: Store
    _file: _File
    attribution: str = ""
    unpacked: "PreparedSource | None" = None  # the text of packed conversations
    keep: Callable[[Path], None] | None = field(default=None, compare=False)  # see `sources.keep_records`

    @classmethod
    def open(cls, file: IO[bytes], path: Path, store: Store) -> "PreparedSource | None":
        """Open the prepared `file`, whose place in the cache is `path`; None if it is damaged. Raises CorpusError."""
        own = _File(file, path)
        digest, size = _END.unpack(own.read(own.size - _END.size, _END.size).ljust(_END.size))
        raw = own.read(own.size - _END.size - size, size)
        if _digest(raw) != digest:
            return None
        header = msgspec.json.decode(raw, type=Header)
        return cls(header, [forms[0] for forms in header.forms], store, own)

    @property
    def name(self) -> str:
        """`DOCUMENTS`, `RENDERED`, `CONVERSATIONS`, or "text" for pages of scheme 1."""
        return self.header.name

    @property
    def pools(self) -> Mapping[Pool, int]:
        """Number of pages for each purpose (`Pool`), such as training."""
        return self.header.pools

    @property
    def reading(self) -> Reading:
        """How its files were read."""
        return self.header.reading

    @property
    def page_documents(self) -> int:
        """Number of documents per page; 0 if it varies."""
        return PAGE_DOCUMENTS if self.name == "text" else 0

    @property
    def page_tokens(self) -> int:
        """A low estimate of the tokens of a page for training, if `page_documents` is 0; otherwise 0."""
        token_bytes = MARKED.itemsize if self.name == CONVERSATIONS else _BYTES_PER_TOKEN
        return 0 if self.page_documents else self.listed[0].size // self.pools[Pool.ASSIGN] // token_bytes

    @property
    def seq_len(self) -> int:
        """The sequence length of packed conversations; 0 for text."""
        packing = self.header.account.packing
        return packing.seq_len if packing else 0

    @property
    def longest(self) -> int:
        """See `Manifest.longest`."""
        packing = self.header.account.packing
        return packing.long_len if packing else 0

    def sides(self) -> Sides:
        """Read which rows are trained on, and which are held out. Raises CorpusError."""
        if self.unpacked:
            return self.unpacked.sides()
        try:
            return msgspec.msgpack.decode(self._file.read(*self.header.sides), type=Sides)
        except msgspec.DecodeError as error:
            raise self._damaged() from error

    def held_out_texts(self) -> list[str]:
        """Read the held-out documents, whole. Raises CorpusError."""
        text = self.unpacked or self
        pages = (text.read(pool, page) for pool in (Pool.SCORE, Pool.REPORT) for page in range(text.pools[pool]))
        return [decoded(document) for document in b"".join(pages).split(START) if document]

    def files(self) -> list[SourceFile]:
        """The pools, or in scheme 1 the files as they would be in UTF-8 with LF line ends."""
        return list(self.listed)

    def listed_as(self, files: Sequence[SourceFile]) -> "PreparedSource":
        """Return this source with a manifest's `files`, if they are the same text under any names; else unchanged."""
        same = len(files) == len(self.listed) and all(
            file[1:] in (form[1:] for form in forms) for file, forms in zip(files, self.header.forms, strict=True)
        )
        return replace(self, listed=files) if same and self.name == "text" else self

    def beside(self, left_out: Sequence[str]) -> "PreparedSource":
        """Return this source with more left-out files in its account: those that were never opened."""
        account = self.header.account
        account = msgspec.structs.replace(account, left_out_files=[*account.left_out_files, *left_out])
        return replace(self, header=msgspec.structs.replace(self.header, account=account))

    def without_held_out(self) -> "PreparedSource":
        """Return this source with only its pages for training."""
        pools = {pool: pages if pool is Pool.ASSIGN else 0 for pool, pages in self.pools.items()}
        return replace(self, header=msgspec.structs.replace(self.header, pools=pools))

    def file_of(self, page: int) -> str:
        """Return the path of the file in which a page for training begins; "all" for conversations, which are mixed."""
        start = self._place(Pool.ASSIGN, page)[0]
        return next((path for path, offset in reversed([*self.header.starts.items()]) if offset <= start), "all")

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Read the documents of a page; except in scheme 1, the first is the rest of an earlier one, and may be empty.

        Raises CorpusError as `read` does, and for `CONVERSATIONS`.
        """
        if self.name == CONVERSATIONS:
            raise CorpusError("packed conversations have tokens, and no text")
        return [decoded(document) for document in self.read(pool, page).split(START)[self.name == "text" :]]

    def read(self, pool: Pool, page: int) -> bytes:
        """Read the bytes of a page.

        Raises CorpusError if there is no such page, or if it is damaged; the file is then removed from the cache.
        """
        start, size, digest = self._place(pool, page)
        raw = self._file.read(start, size)
        if _digest(raw) != digest:
            raise self._damaged()
        return raw

    def _damaged(self) -> CorpusError:
        path = self._file.path
        self.store.remove(path.parent.name, path.name)
        return CorpusError(f"{path}: was damaged and is removed; start again, so that the text is read anew")

    def _place(self, pool: Pool, page: int) -> tuple[int, int, bytes]:
        """Return a page's entry in the table."""
        check_page(self, pool, page)
        before = sum(self.pools[other] for other in list(Pool)[: list(Pool).index(pool)])
        return _PAGE.unpack(self._file.read(self.header.table + (before + page) * _PAGE.size, _PAGE.size))


def _digest(data: bytes) -> bytes:
    return blake3.blake3(data).digest(16)
