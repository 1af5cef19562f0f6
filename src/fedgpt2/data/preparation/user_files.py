"""Open a user's files as a source of pages: by scheme 1 if that reads them rightly, else as streams of documents.

Minimal miners know only scheme 1. It misreads everything but short texts and parquet files with ordinary row groups,
and it knows nothing of test files, separators and copies. So no file may be named as held out, no held-out document may
have a copy in the assign pool, and:

- Plain text has no end-of-text marker, and at least 160 documents of 1,000 bytes on average. No file is so long that it
  would be cut, unless `text:` asks for that. The manifest lists each file as it would be in UTF-8 with LF, uncompressed
  and without a suffix such as `.gz`.
- Parquet files have a text column that is `content`, `text` or named, and no row with a CR or a marker. Every row group
  is a page, 18 or more are for training, the median has 8 KiB of text, and none has over 32 MiB.

Large parquet files need less. Those of over 256 MB are read by row groups unless over 1 % of the first one's documents
have separators or other line ends. Those larger than half the cache always are; test files are then left out, with
a notice. But no files are whose column `split` holds rows out.
In every scheme, a file of several documents is left out if it repeats an earlier one of its split, and a
damaged local file is refused.
"""

import json
import logging
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import IO, TYPE_CHECKING

import blake3
import numpy as np
from msgspec import structs

from fedgpt2.config import DataSource
from fedgpt2.config.data import NO_FILES, OFF, READING
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.held_out_files import splits_in
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.files.listing import Listing
from fedgpt2.data.files.opening import check_files
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.columns import may_have_answers
from fedgpt2.data.formats.open_file import SEPARATOR, LongDocument
from fedgpt2.data.formats.parquet import SUFFIXES
from fedgpt2.data.formats.split_column import may_hold_sides
from fedgpt2.data.held_out_rows import SplitRule
from fedgpt2.data.page_source import DOCUMENTS, PageSource, Pool
from fedgpt2.data.preparation.division import (
    Division,
    by_draws,
    in_conversations,
    in_groups,
    in_streams,
    trains_on_held_out,
)
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource, finish
from fedgpt2.data.preparation.spool import Progress, Spool
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.keeping import Keeper
from fedgpt2.data.records.kept import Header, Kept
from fedgpt2.data.records.matching import find_files, header_of
from fedgpt2.data.records.tables import FileRecords, Records, tables_of
from fedgpt2.errors import ConversationsError, CorpusError, UnreadableTextError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.chat.template import ChatTemplate
from fedgpt2.version import __version__

if TYPE_CHECKING:
    from fedgpt2.data.row_groups.source import ParquetSource


_LOGGER = logging.getLogger(__name__)

_VERSION = 8  # of the readers and the prepared file; within a release, raise it if the same files would give another
READER = f"{__version__} {_VERSION}"
PREPARED, _CHECKED, _PROGRESS = "prepared", "checked", "progress"  # kinds of files in the cache
_MOST_CHECKED = 256 << 20  # bytes of parquet files whose rows are read only to see whether scheme 1 suits them
_UNCLEAN = 0.01  # in larger files, this share of the documents may have other line ends or separators
_EXPANSION = 2  # text is at least so many times as large as its parquet files


@dataclass(frozen=True)
class Files:
    """The files of `--data.source`. Methods block; they raise CorpusError, or UsageError for a wrong setting."""

    config: DataSource
    store: Store
    listing: Listing
    progress: Progress
    rules: Rules  # without a template, so that all programs share the preparation of a text that needs none
    template: ChatTemplate | None = None
    kept: Kept | None = None  # what a run has kept of them, which is then read in their place

    @classmethod
    def of(cls, config: DataSource, progress: Progress, template: ChatTemplate | None = None) -> "Files":
        """List the files; `progress` is called while they are read. `template` renders their conversations."""
        store = Store.open(config.cache, config.cache_gb)
        if config.source.startswith("parquet:"):
            config = replace(config, format=config.format or "parquet")
        rules = Rules(cuts=config.source.startswith("text:"))
        listing, kept = find_files(config, store)
        return cls(config, store, listing, progress, rules, template, kept)

    def by(self, rules: Rules) -> "Files":
        """Return the same files, to be read by other rules."""
        return replace(self, rules=rules)

    def records(self) -> Records:
        """Return their records: the kept ones, or else those that today's readers find."""
        if self.kept and self._has_kept_records:
            return self.kept.records(self.rules)
        return FileRecords(self.listing, self.config, self.rules)

    def header(self) -> Header:
        """Return the header with which their records are kept. This hashes the files."""
        template = self.rules.template.digest() if self.rules.template else ""
        header = header_of(self.listing, self.config)
        return structs.replace(header, key=self._files_key, reader=READER, template=template)

    def open(self) -> PageSource:
        """Open them for a new run. Raises ConversationsError if they have conversations, and there is no template."""
        if self.kept and self.kept.header.kind == "pages":
            return self._restored(self.kept)
        if self.listing.doubt:
            raise UnreadableTextError(f"{self.config.source}: {self.listing.doubt}")
        if self.template and (prepared := self._rendered._cached(self._rendered._key)):
            return prepared
        try:
            return self._open()
        except ConversationsError:
            if self.template is None:
                raise
        return self._rendered._open()

    def _open(self) -> PageSource:
        if prepared := self._cached(self._key):
            return prepared
        if self.rules.split is SplitRule.DRAW and not (self.too_large and self.listing.remote):
            return self._prepare(self._key)  # since row groups are held out by their place
        if self.too_large and (groups := self._usual_row_groups(only_training=True)):
            self._tell_of_row_groups(groups)
            return self._intact(groups if self.listing.remote and groups.looks_even() else groups.whole())
        has_own_split = self._are_parquet and (self._held_out or self.config.held_out == OFF)
        groups = None if has_own_split else self._usual_row_groups()
        suited = groups if groups and groups.suits_its_files() else None
        if suited and self.store.get(_CHECKED, self._key) is not None:
            return suited
        if suited and self.listing.size > _MOST_CHECKED and self._looks_clean(suited):
            return self._intact(suited)
        try:
            return self._prepare(self._key, suited)
        except UnreadableTextError as error:
            if groups is None or not self._passes_damage:
                raise
            _LOGGER.warning("%s; the files are read by row groups, without those that are damaged", error)
            return groups

    def could_be_prepared_otherwise(self) -> bool:
        """Whether `open` has not read them as streams, though it could; another format of a text may have been."""
        prepared = self._cached(self._key)
        return prepared.name == "text" if prepared else self._are_parquet and not self.too_large

    def as_documents(self) -> PageSource:
        """Open them as streams of documents, whatever they are."""
        key = f"{self._key}-{DOCUMENTS}"
        return self._cached(key) or self._prepare(key, streams=True)

    def row_groups(self, column: str, *, only_training: bool = False) -> "ParquetSource":
        """Open them as parquet files by scheme 1. `only_training`: without the files that are named as held out."""
        from fedgpt2.data.row_groups.source import open_parquet  # imported here, since importing pyarrow takes 0.5 s

        shards, dropped = self.listing.shards(), self._held_out if only_training else ()
        shards = replace(shards, entries=[entry for entry in shards.entries if entry.path not in dropped])
        groups = open_parquet(shards, column, self.store, self.listing.summary, remote=self.listing.remote)
        groups.keep = partial(self.keeper.keep, as_files=True)
        return groups

    @property
    def keeper(self) -> Keeper:
        """What keeps their records, as these rules read them."""
        return Keeper(self.listing, self.kept, self.store, self._key, self.records, self.header)

    @property
    def _has_kept_records(self) -> bool:
        return self.kept is not None and self.kept.header.kind == "records"

    def _restored(self, kept: Kept) -> PreparedSource:
        """Open the prepared file that a run has kept."""
        if prepared := self._cached(kept.header.key):
            return prepared
        with self.store.writing(PREPARED, kept.header.key) as draft:
            draft.file.writelines(kept.pages())
            draft.file.flush()
            draft.keep()
            if prepared := self._prepared(draft.file, kept.header.key):
                return prepared
        raise self.store.forgetful()

    @cached_property
    def _rendered(self) -> "Files":
        return self.by(replace(self.rules, template=self.template))

    @cached_property
    def _files_key(self) -> str:
        """Tells their records from all others, except for the template. Kept ones have that of their first reading."""
        if self.kept:
            return self.kept.header.key
        facts = [READER, [(file.path, file.size, file.version) for file in self.listing.files], self.rules.cuts]
        facts += [getattr(self.config, name) for name in READING if name not in ("source", "revision")]
        facts += sorted(self.listing.splits.items())
        return blake3.blake3(json.dumps(facts).encode()).hexdigest()[:32]

    @cached_property
    def _key(self) -> str:
        rules = self.rules
        template = rules.template and rules.template.digest()
        read_for = self.kept.header.template if self.kept else ""  # a column of reasoning is read to suit a template
        held_out = self.config.held_out if self.config.held_out in (NO_FILES, OFF) else ""
        facts = [READER, self._files_key, held_out, template and [template, read_for or template, rules.split]]
        facts += [rules.split] * (rules.split is SplitRule.DRAW)  # no other rule concerns plain text
        return blake3.blake3(json.dumps(facts).encode()).hexdigest()[:32]

    @cached_property
    def _held_out(self) -> set[str]:
        """The paths of the files that are held out. Only for parquet files, which have no sheets."""
        splits = splits_in(self.listing, self.config)
        return {file.path for file, split in zip(self.listing.files, splits, strict=True) if split is not Split.TRAIN}

    @property
    def _are_parquet(self) -> bool:
        named = all(file.path.lower().endswith(SUFFIXES) for file in self.listing.files)
        return not self._has_kept_records and (self.config.format == "parquet" if self.config.format else named)

    @property
    def too_large(self) -> bool:
        """Whether their text may not fit into the cache."""
        return self.listing.size * _EXPANSION > self.store.capacity

    @property
    def larger_cache(self) -> str:
        """The flag with which it fits."""
        return f"--data.cache_gb {self.listing.size * _EXPANSION // 10**9 + 1}"

    def _usual_row_groups(self, *, only_training: bool = False) -> "ParquetSource | None":
        """Open them by scheme 1 if they are parquet files that it can read, with a column that is named."""
        if not self._are_parquet or self.config.has_wording:
            return None
        check_files(self.listing, self.config, self.rules)  # before the files are read for their hashes
        for column in [self.config.column] if self.config.column else USUAL_NAMES:
            with suppress(UnreadableTextError):  # `_prepare` reads more, and names the cause if it cannot
                groups = self.row_groups(column, only_training=only_training)
                break
        else:
            return None
        is_plain = self.config.column or not may_have_answers(groups.unread())
        return groups if is_plain and not self._has_marked_rows(groups) else None

    def _has_marked_rows(self, groups: "ParquetSource") -> bool:
        """Whether a column holds rows out, which pages of row groups cannot. Raises if nothing else can read them."""
        from fedgpt2.data.row_groups.marked_rows import split_column_of  # imported here, as `open_parquet` is

        if self.config.held_out or not any(map(may_hold_sides, groups.unread())):
            return False
        name = f"{self._key}-marked"
        if (column := self.store.get(_CHECKED, name)) is None:  # it is kept for starts without a network
            self.store.put(_CHECKED, name, column := split_column_of(groups).encode())
        if column and self.listing.remote and self.too_large:
            raise CorpusError(
                f"{self.listing.name}: its column {column.decode()} marks rows as held out, and to keep these apart, "
                f"all files must be fetched into the cache; name fewer files, or set {self.larger_cache}"
            )
        return bool(column)

    @property
    def _passes_damage(self) -> bool:
        """Nobody can mend a file on the hub, and to check all would download them."""
        return self.listing.remote or self.rules.passes_damage

    def _intact(self, groups: "ParquetSource") -> "ParquetSource":
        """Return `groups`; raise UnreadableTextError if a local file is damaged."""
        if not self._passes_damage:
            groups.check(self.progress)
        return groups

    def _looks_clean(self, groups: "ParquetSource") -> bool:
        """Whether the first row group for training is nearly free of other line ends and of separators."""
        name = f"{self._key}-first"
        if (verdict := self.store.get(_CHECKED, name)) is None:  # it is kept for starts without a network
            documents = groups.documents(Pool.ASSIGN, 0)
            unclean = sum("\r" in text or SEPARATOR in text for text in documents)
            self.store.put(_CHECKED, name, verdict := bytes([unclean <= _UNCLEAN * len(documents)]))
        return any(verdict)

    def _tell_of_row_groups(self, groups: "ParquetSource") -> None:
        losses = [f"{len(self._held_out):,} test or validation files"] * bool(self._held_out)
        losses += ["the cleaning of line ends and separators"] * (not self._looks_clean(groups))
        if losses:
            _LOGGER.warning(
                "%s is too large for the cache, so it is read by row groups, and %s are left out; %s uses it whole",
                *(self.listing.name, " and ".join(losses), self.larger_cache),
            )

    def _cached(self, key: str) -> PreparedSource | None:
        with self.store.reading(PREPARED, key) as file:
            return None if file is None else self._prepared(file, key)

    def _prepared(self, file: IO[bytes], key: str) -> PreparedSource | None:
        prepared = PreparedSource.open(file, self.store.folder / PREPARED / key, self.store)
        return prepared and replace(prepared.beside(self.listing.beside), keep=self.keeper.keep)

    def _prepare(self, key: str, groups: "ParquetSource | None" = None, *, streams: bool = False) -> PageSource:
        """Read the files into the cache; but return `groups` if the rows show that scheme 1 reads them rightly."""
        if self.listing.remote and self.too_large and not self.kept:
            raise CorpusError(
                f"{self.listing.name}: {self.listing.size / 1e9:,.1f} GB would have to be fetched into the cache; name "
                f"fewer files, or the text column of parquet files with --data.column, or set {self.larger_cache}"
            )
        shared = _SharedProgress(self.store, key, self.progress)
        with self.store.lock(PREPARED, key, advancing=shared.follow):
            if prepared := self._cached(key):  # another process has prepared them meanwhile
                return prepared
            with self.store.writing(PREPARED, key) as draft, tempfile.TemporaryFile(dir=draft.folder) as index:
                spool = Spool(draft.file, index)
                with self.keeper.recording() as records:
                    spool.fill(records, self.config.held_out, self.rules.split, shared.report)
                if groups and _is_right(groups, spool):
                    self.store.put(_CHECKED, key, b"")
                    return groups
                division, name = _divided(spool, self.listing.name, streams=streams)
                finish(spool, division, name, self.rules.template)
                draft.keep()
                if prepared := self._prepared(draft.file, key):
                    return prepared
        raise self.store.forgetful()


@dataclass
class _SharedProgress:
    """Passes progress through the cache, from the process that reads the files to those that wait for it."""

    store: Store
    key: str
    progress: Progress
    _percent: int = 0

    def report(self, share: float) -> None:
        """Report the progress of this process."""
        if self._changes(int(100 * share)):
            self.store.put(_PROGRESS, self.key, bytes([self._percent]))

    def follow(self) -> bool:
        """Report the progress of the other process; return whether it has made any."""
        return self._changes((self.store.get(_PROGRESS, self.key) or b"\0")[0])

    def _changes(self, percent: int) -> bool:
        changed, self._percent = percent != self._percent, percent
        if changed:
            self.progress(percent / 100)
        return changed


def _divided(spool: Spool, title: str, *, streams: bool) -> tuple[Division, str]:
    """Return the division that suits the text `title`, and the name of such a source. `streams`: never scheme 1's."""
    if spool.rule is SplitRule.DRAW and spool.size:
        return by_draws(spool), RENDERED if spool.rendered else DOCUMENTS
    if spool.rendered:
        return in_conversations(spool, title), RENDERED
    if not streams and (groups := in_groups(spool)):
        return groups, "text"
    return in_streams(spool, title), DOCUMENTS


def _is_right(groups: "ParquetSource", spool: Spool) -> bool:
    """Whether the row groups have the documents of the spool, and no copies of held-out ones for training."""
    rows = groups.rows()
    ends = np.cumsum([count for _, count in rows])
    held = np.array([pool is not Pool.ASSIGN for pool, _ in rows])
    if spool.cleaned or spool.rendered or spool.documents != ends[-1]:
        return False
    return not trains_on_held_out(spool, lambda numbers: held[np.searchsorted(ends, numbers, "right")])


def read_chats(files: Files, layouts: set[str] | None = None) -> Iterator[Chat]:
    """Yield the conversations of all files in their order, and add the columns that they are read from to `layouts`.

    Plain text is passed over. Raises CorpusError or UsageError.
    """
    for opened in tables_of(files.records()):
        with opened as table:
            for batch in table.batches:
                if isinstance(batch, LongDocument):
                    break  # only a file of plain text has one
                yield from (document for document in batch if isinstance(document, Chat))
            if layouts is not None:
                layouts.update(table.findings().layouts)
