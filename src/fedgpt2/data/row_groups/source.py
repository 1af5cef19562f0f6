"""Parquet files as a source of pages: each row group is one, and only its text column is fetched."""

import logging
from bisect import bisect_right
from collections.abc import Callable, Mapping, Sequence
from dataclasses import astuple, dataclass, field, replace
from functools import lru_cache
from itertools import accumulate
from pathlib import Path
from statistics import median

import blake3

from fedgpt2.config import DataSource
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.hub import Hub, hub_shards
from fedgpt2.data.files.shards import Shards
from fedgpt2.data.page_source import Pool, SourceFile, check_page, page_number, pool_sizes
from fedgpt2.data.reading_report import Account
from fedgpt2.data.reading_rules import Reading
from fedgpt2.data.row_groups.decoding import TAIL_BYTES, Footer, decode_documents, footer_start, parse_footer
from fedgpt2.errors import UnreadableTextError

_LOGGER = logging.getLogger(__name__)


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
    keep: Callable[[Path], None] | None = field(default=None, compare=False)  # see `sources.keep_records`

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

    @property
    def reading(self) -> Reading:
        """How its files are read."""
        return Reading(all_row_groups=self.counts_all)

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
        counted = replace(self, counts_all=True)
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
