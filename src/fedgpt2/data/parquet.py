"""Use parquet files as a corpus: each row group is a page, and only its text column is fetched."""

import io
import logging
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, replace
from functools import lru_cache
from itertools import accumulate
from statistics import median
from typing import Any

import blake3
import pyarrow
import pyarrow.parquet as pq

from fedgpt2.config import DataSource
from fedgpt2.data.hub import Hub, hub_shards
from fedgpt2.data.page_source import Pool, Shards, SourceFile, check_page, mark, page_number, pool_sizes
from fedgpt2.data.reading import ALL_ROW_GROUPS, Account
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError, UnreadableTextError

_LOGGER = logging.getLogger(__name__)

TAIL_BYTES = 8192  # bytes at the end of a file that are read first; they have the footer's length, and often the footer
_MAGIC, _ENCRYPTED = b"PAR1", b"PARE"
_MOST_FOOTER = 256 << 20  # maximum size of a footer, in bytes
_MOST_TEXT = 512 << 20  # maximum size of the text of a row group, decompressed, in bytes
_BATCH_ROWS = 4  # rows decoded at a time; the size of the text is checked after each batch


@dataclass(frozen=True)
class RowGroup:
    """The text column of a row group."""

    start: int  # offset of its first byte in the file
    stop: int  # offset after its last byte
    rows: int
    text_bytes: int  # size after decompression


@dataclass(frozen=True)
class Footer:
    """The parsed footer of a file."""

    name: str  # path of the file, for error messages
    column: str  # name of the text column
    columns: Sequence[tuple[str, str]]  # name and type of every column
    groups: Sequence[RowGroup]
    writer: str  # program that wrote the file
    metadata: Any  # pyarrow.parquet.FileMetaData


def footer_start(name: str, size: int, tail: bytes) -> int:
    """Return the offset of the footer in a file of `size` bytes that ends with `tail`.

    Raises UnreadableTextError unless this is the end of a parquet file.
    """
    if tail[-4:] == _ENCRYPTED:
        raise UnreadableTextError(f"{name}: an encrypted parquet file")
    length = int.from_bytes(tail[-8:-4], "little")
    if tail[-4:] != _MAGIC or not 0 < length <= min(size - 12, _MOST_FOOTER):
        raise UnreadableTextError(f"{name}: not a parquet file, or damaged at its end")
    return size - 8 - length


def parse_footer(name: str, size: int, column: str, raw: bytes) -> Footer:
    """Parse the footer of a file of `size` bytes. `raw`: the bytes from the start of the footer to the end of the file.

    Raises UnreadableTextError if the footer is damaged, `column` is not a text column, or a row group is too large.
    """
    try:
        metadata = pq.read_metadata(io.BytesIO(_MAGIC + raw))
        columns = [(field.name, str(field.type)) for field in metadata.schema.to_arrow_schema()]
        index = _column_index(name, column, columns, metadata.schema)
        groups = [_row_group(name, size, group, index) for group in read_struct(raw)[_ROW_GROUPS]]
        return Footer(name, column, columns, groups, str(metadata.created_by), metadata)
    except (pyarrow.ArrowException, OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise UnreadableTextError(f"{name}: its footer cannot be read ({_first_line(error)})") from error


def decode_documents(footer: Footer, number: int, raw: bytes) -> list[str]:
    """Return the documents of row group `number` in row order. `raw`: the bytes of its text column; a null becomes "".

    Raises UnreadableTextError if they are damaged or decode to more than 512 MiB. (The footer may state less, because
    it counts a text that many rows share only once.) Raises CorpusError if this machine is out of memory.
    """
    part = _Part(footer.groups[number].start, raw)
    documents: list[str] = []
    size = 0
    try:
        file = pq.ParquetFile(part, metadata=footer.metadata, pre_buffer=False, page_checksum_verification=True)
        for rows in file.iter_batches(_BATCH_ROWS, row_groups=[number], columns=[footer.column], use_threads=False):
            size += rows.nbytes
            _check_size(footer.name, size)
            documents += ("" if value is None else value for value in rows.column(0).to_pylist())
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        kind = CorpusError if isinstance(error, MemoryError) else UnreadableTextError
        raise kind(f"{footer.name}: row group {number} cannot be decoded ({_first_line(error)})") from error
    return documents


def _column_index(name: str, column: str, columns: Sequence[tuple[str, str]], schema: Any) -> int:  # noqa: ANN401
    if dict(columns).get(column) not in ("string", "large_string", "string_view"):
        there = ", ".join(f"{other} ({kind})" for other, kind in columns)
        raise UnreadableTextError(f"{name}: no text column {column}, it has {there[:300]}; --data.column names another")
    return next(i for i in range(len(schema)) if schema.column(i).path == column)


# Numbers of fields in footers, from parquet.thrift
_ROW_GROUPS = 4  # of the file
_COLUMNS, _ROWS = 1, 3  # of a row group
_METADATA = 3  # of a column
_UNCOMPRESSED, _COMPRESSED, _DATA, _DICTIONARY = 6, 7, 9, 11  # of its metadata: sizes in bytes, offsets in the file


def _row_group(name: str, size: int, group: Mapping[int, Any], index: int) -> RowGroup:
    column, rows = group[_COLUMNS][index][_METADATA], group[_ROWS]
    start = min(column[_DATA], column.get(_DICTIONARY) or column[_DATA])
    stop = start + column[_COMPRESSED]
    if not 4 <= start < stop <= size - 12 and rows:
        raise UnreadableTextError(f"{name}: its footer names bytes {start} to {stop}, outside the file")
    _check_size(name, max(column[_UNCOMPRESSED], stop - start))
    return RowGroup(start, stop, rows, column[_UNCOMPRESSED])


def _check_size(name: str, size: int) -> None:
    if size > _MOST_TEXT:
        raise UnreadableTextError(
            f"{name}: a row group has {size >> 20} MiB of text or more, the limit is {_MOST_TEXT >> 20}; "
            "write the file again with smaller row groups (1,000 rows)"
        )


def _first_line(error: Exception) -> str:
    return (str(error).splitlines() or [type(error).__name__])[0][:200]


class _Part(io.BytesIO):
    """The part of a file that begins at offset `start`; pyarrow reads it as if it were the whole file."""

    def __init__(self, start: int, raw: bytes) -> None:
        super().__init__(raw)
        self._start = start

    def tell(self) -> int:
        return super().tell() + self._start

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return super().seek(offset - (self._start if whence == io.SEEK_SET else 0), whence) + self._start


_EVERY_FOOTER = 64  # with more files, only four footers are read at first, and the manifest has one entry for all files
_RESERVED_FILES = 20  # with at least this many files, the last two are held out
_MIN_PAGES = 20
_GROUP_BYTES = (8 << 10, 32 << 20)  # of text; smaller groups fill few windows, larger ones take long to tokenise
_UNEVEN = 1.01  # ratio of the sizes of two files that may differ in their number of row groups
_MOST_COUNTED = 256  # files whose footers are all read to count the documents
_BEYOND = "in row groups beyond those that a file is assumed to have"
_INTACT = "intact"  # the kind of files in the cache that say so
_FOOTERS_KEPT = 16  # parsed footers kept in memory
_BYTES_PER_TOKEN = 4.5  # approximately, for English web text


@dataclass(frozen=True)
class Place:
    """Where a page is: the number of its file, and of its row group in the file."""

    file: int
    group: int


@dataclass
class ParquetSource:
    """Row groups of parquet files as pages.

    With more than 64 files, only four footers are read at first. spec/data.md defines how many row groups the
    other files are assumed to have, and which pages are held out. If a file has fewer, the missing pages are empty.
    """

    name: str
    shards: Shards
    listed: Sequence[SourceFile]  # the files as the manifest lists them
    column: str
    store: Store
    attribution: str = ""
    page_documents: int = 0
    counts_all: bool = False  # whether every footer is read at first; see `whole`

    def __post_init__(self) -> None:
        self._parsed = lru_cache(_FOOTERS_KEPT)(self._read_footer)
        files = len(self.shards.entries)
        self._probed = (
            range(files) if files <= _EVERY_FOOTER or self.counts_all else (0, files // 2, files - 2, files - 1)
        )
        groups = [footer.groups for footer in self.probed_footers]
        counts = [len(of_file) for of_file in groups]
        if len(counts) < files:
            counts = [min(counts[:2])] * (files - 2) + counts[2:]
        self._ends = list(accumulate(counts))  # for each file: number of row groups in it and all files before it
        self.pools = self._pools()
        text_bytes = sum(group.text_bytes for of_file in groups for group in of_file)
        self.page_tokens = max(1, int(text_bytes / max(1, sum(map(len, groups))) / _BYTES_PER_TOKEN))

    @property
    def probed_footers(self) -> Sequence[Footer]:
        """The footers from which the number of pages is computed: of all files, or of four if there are over 64."""
        return [self.footer(number) for number in self._probed]

    def files(self) -> list[SourceFile]:
        """The files as the manifest lists them."""
        return list(self.listed)

    def suits_its_files(self) -> bool:
        """Whether the pages are all row groups of the files, and of a useful size. Reads all footers."""
        try:
            groups = [self.footer(number).groups for number in range(len(self._ends))]
        except UnreadableTextError:
            return False
        sizes = [group.text_bytes for of_file in groups for group in of_file]
        return (
            list(accumulate(map(len, groups))) == self._ends
            and self.pools[Pool.ASSIGN] >= _MIN_PAGES - 2
            and min(self.pools.values()) > 0
            and median(sizes) >= _GROUP_BYTES[0]
            and max(sizes) <= _GROUP_BYTES[1]
        )

    def whole(self) -> "ParquetSource":
        """Return these files with all their row groups; if they have others than were assumed, the manifest says so."""
        counted = replace(self, listed=sorted([*self.listed, mark(ALL_ROW_GROUPS)]), counts_all=True)
        return self if counted._ends == self._ends else counted

    def looks_even(self) -> bool:
        """Whether, by their sizes, the files have no more row groups than they are assumed to have."""
        sizes = [entry.size for entry in self.shards.entries]
        return max(sizes[:-2], default=0) <= _UNEVEN * min(sizes[0], sizes[len(sizes) // 2])

    def rows(self) -> list[tuple[Pool, int]]:
        """Return pool and rows of every page, in the order of the files. Reads all footers; raises CorpusError."""
        places = sorted((astuple(self.place(pool, page)), pool) for pool in Pool for page in range(self.pools[pool]))
        found = ((pool, self.footer(file).groups[group : group + 1]) for (file, group), pool in places)
        return [(pool, sum(group.rows for group in groups)) for pool, groups in found]

    def account(self) -> Account:
        """Count the rows by their use; of more than 256 files, estimate them from four. Raises CorpusError."""
        files = len(self._ends)
        if files > _MOST_COUNTED and not self.counts_all:
            first, middle, *last = ([group.rows for group in footer.groups] for footer in self.probed_footers)
            pages = self._ends[0]
            return Account(
                trained=(files - 2) * sum(first[:pages] + middle[:pages]) // 2,
                held_out=sum(map(sum, last)),
                left_out={_BEYOND: (files - 2) * sum(first[pages:] + middle[pages:]) // 2},
                note=f"the documents are estimated from 4 of {files:,} files",
                unread=self.unread(),
            )
        rows = self.rows()
        trained = sum(count for pool, count in rows if pool is Pool.ASSIGN)
        used = sum(count for _, count in rows)
        there = sum(group.rows for number in range(files) for group in self.footer(number).groups)
        return Account(trained=trained, held_out=used - trained, left_out={_BEYOND: there - used}, unread=self.unread())

    def unread(self) -> dict[str, int]:
        """Return the other columns, each with the rows of the files; of over 64 files, these are estimated."""
        footers = self.probed_footers
        rows = sum(group.rows for footer in footers for group in footer.groups) * len(self._ends) // len(footers)
        return {name: rows for name, _ in footers[0].columns if name != self.column}

    def place(self, pool: Pool, page: int) -> Place:
        """Return file and row group of a page. Raises CorpusError if the pool has no such page."""
        check_page(self, pool, page)
        if len(self._ends) < _RESERVED_FILES:
            number = page_number(pool, page)
        else:
            number = page + {Pool.ASSIGN: 0, Pool.SCORE: self._ends[-3], Pool.REPORT: self._ends[-2]}[pool]
        file = bisect_right(self._ends, number)
        return Place(file, number - (self._ends[file - 1] if file else 0))

    def footer(self, number: int) -> Footer:
        """Return the footer of a file, which is fetched once and cached on disk. Raises CorpusError."""
        return self._parsed(number)

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Read the documents of a page, in row order; [] if they cannot be decoded even when fetched again.

        Raises CorpusError if the page does not exist or cannot be fetched.
        """
        place = self.place(pool, page)
        why = ""
        for _ in range(2):  # a second transfer helps if the first one damaged the text
            try:
                return self._decoded(place)
            except UnreadableTextError as error:
                why = str(error)
        _LOGGER.warning("%s; shard %d of the %s pool counts as empty", why, page, pool)
        return []

    def check(self, progress: Callable[[float], None]) -> None:
        """Decode all row groups of the files that are not known to be intact. Raises CorpusError for a damaged one."""
        entries = self.shards.entries
        for number, file in enumerate(entries):
            name = blake3.blake3(f"{file.sha256} {self.column}".encode()).hexdigest(16)
            if self.store.get(_INTACT, name) is None:
                try:
                    for group in range(len(self.footer(number).groups)):
                        self._decoded(Place(number, group))
                except UnreadableTextError as error:
                    raise UnreadableTextError(f"{error}; the file is damaged, so get it again, or remove it") from error
                self.store.put(_INTACT, name, b"")
                progress((number + 1) / len(entries))

    def _decoded(self, place: Place) -> list[str]:
        footer = self.footer(place.file)
        if place.group >= len(footer.groups) or not footer.groups[place.group].rows:
            return []
        group = footer.groups[place.group]
        raw = self.shards.read(self.shards.entries[place.file], group.start, group.stop)
        return decode_documents(footer, place.group, raw)

    def _read_footer(self, number: int) -> Footer:
        file = self.shards.entries[number]
        name = file.sha256[:32]
        with self.store.lock("footers", name):
            cached = self.store.get("footers", name)
            raw = self._fetch_footer(file) if cached is None else cached
            footer = parse_footer(file.path, file.size, self.column, raw)
            if cached is None:
                self.store.put("footers", name, raw)
        return footer

    def _fetch_footer(self, file: SourceFile) -> bytes:
        """Fetch the end of a file, from the start of its footer; no byte is fetched twice."""
        first = max(0, file.size - TAIL_BYTES)
        tail = self.shards.read(file, first, file.size) if file.size else b""
        start = footer_start(file.path, file.size, tail)
        return tail[start - first :] if start >= first else self.shards.read(file, start, first) + tail

    def _pools(self) -> Mapping[Pool, int]:
        """Number of pages in each pool. With 20 files or more, the last two are held out; else every tenth page."""
        ends = self._ends
        if len(ends) >= _RESERVED_FILES:
            return {Pool.ASSIGN: ends[-3], Pool.SCORE: ends[-2] - ends[-3], Pool.REPORT: ends[-1] - ends[-2]}
        if ends[-1] < _MIN_PAGES:
            raise UnreadableTextError(f"{self.shards.name}: {ends[-1]} row groups, at least {_MIN_PAGES} are needed")
        return pool_sizes(ends[-1])


REFINEDWEB = "tiiuae/falcon-refinedweb"
REFINEDWEB_COMMIT = "c735840575b629292b41da8dde11dcd523d4f91c"  # the only commit of its main branch, 2023-06
_REFINEDWEB_ATTRIBUTION = (
    "Contains information from Falcon RefinedWeb (TII, tiiuae/falcon-refinedweb), made available under the Open Data "
    "Commons Attribution License 1.0 (ODC-By); the texts are also under the terms of use of Common Crawl"
)


def open_refinedweb(config: DataSource) -> ParquetSource:
    """Open Falcon RefinedWeb at `--data.revision`, by default at the pinned commit. Raises CorpusError."""
    store = Store.open(config.cache, config.cache_gb)
    shards = hub_shards(Hub(REFINEDWEB, config.revision or REFINEDWEB_COMMIT), "data/*.parquet", store)
    listed = [shards.summary(shards.name)]
    return ParquetSource("refinedweb", shards, listed, "content", store, _REFINEDWEB_ATTRIBUTION)


def open_parquet(shards: Shards, column: str, store: Store, summary: str, *, remote: bool) -> ParquetSource:
    """Open parquet files with text in `column`. `summary`: the path of the manifest's entry if one stands for all.

    Raises UnreadableTextError if they cannot be read by row groups, CorpusError if they cannot be read at all.
    """
    listed = [shards.summary(summary)] if remote or len(shards.entries) > _EVERY_FOOTER else shards.entries
    return ParquetSource(f"parquet:{column}", shards, listed, column, store)


# --- Read Thrift's compact protocol, in which the footer of a parquet file is written.
# pyarrow reads footers too, but when it is asked for the columns of some damaged ones, it ends the process.


def read_struct(data: bytes) -> dict[int, Any]:
    """Return the fields of the struct with which `data` begins, by their numbers.

    Raises IndexError, ValueError or RecursionError if there is none.
    """
    return _Reader(data).struct()


class _Reader:
    def __init__(self, data: bytes) -> None:
        self._data = data
        self._place = 0

    def struct(self) -> dict[int, Any]:
        fields: dict[int, Any] = {}
        number = 0
        while head := self._byte():  # four bits each: the increase of the field's number, and the type of its value
            number = number + (head >> 4) if head >> 4 else self._integer()
            fields[number] = self._value(head & 15)
        return fields

    def _value(self, kind: int) -> Any:  # noqa: ANN401
        if kind in (1, 2):  # true or false
            return kind == 1
        if kind == 3:
            return self._byte()
        if kind in (4, 5, 6):
            return self._integer()
        if kind in (7, 8):  # a float, or bytes
            return self._bytes(8 if kind == 7 else self._natural())
        if kind in (9, 10):
            return self._list()
        if kind == 12:
            return self.struct()
        raise ValueError(f"no type {kind} in footers")

    def _list(self) -> list[Any]:
        head = self._byte()
        size = head >> 4 if head >> 4 < 15 else self._natural()
        kind = max(head & 15, 3)  # in a list, true and false take a byte each
        return [self._value(kind) for _ in range(size)]

    def _integer(self) -> int:
        natural = self._natural()
        return -(natural >> 1) - 1 if natural & 1 else natural >> 1

    def _natural(self) -> int:
        result = shift = 0
        while (byte := self._byte()) & 128:
            result |= (byte & 127) << shift
            shift += 7
        return result | byte << shift

    def _bytes(self, size: int) -> bytes:
        self._place += size
        if self._place > len(self._data):
            raise IndexError("the data ends too early")
        return self._data[self._place - size : self._place]

    def _byte(self) -> int:
        self._place += 1
        return self._data[self._place - 1]
