"""Open a user's files as a corpus: by scheme 1 if that reads them rightly, else by scheme 2.

Miners of all releases know scheme 1. It misreads everything but running text and parquet files with ordinary row
groups, and it knows nothing of test files, separators and copies.
"""

import json
import logging
import tempfile
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from typing import TYPE_CHECKING

import blake3
import numpy as np

from fedgpt2.config import DataSource
from fedgpt2.data.division import in_groups, in_streams, trains_on_held_out
from fedgpt2.data.formats.base import SEPARATOR
from fedgpt2.data.formats.columns import USUAL_NAMES
from fedgpt2.data.formats.parquet import SUFFIXES
from fedgpt2.data.listing import Listing, list_files
from fedgpt2.data.pages import DOCUMENTS, PageSource, Pool
from fedgpt2.data.prepared import PreparedSource, finish
from fedgpt2.data.splits import Split, splits_of
from fedgpt2.data.spool import Progress, Spool, check_files
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError, UnreadableTextError

if TYPE_CHECKING:
    from fedgpt2.data.parquet import ParquetSource

__all__ = ["Files"]

_LOGGER = logging.getLogger(__name__)

_VERSION = 1  # of the readers and the prepared file; raise it whenever the same files would give another
_PREPARED, _CHECKED, _PROGRESS = "prepared", "checked", "progress"  # kinds of files in the cache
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

    @classmethod
    def of(cls, config: DataSource, progress: Progress) -> "Files":
        """List the files; `progress` is called while they are read."""
        store = Store.open(config.cache, config.cache_gb)
        if config.source.startswith("parquet:"):
            config = replace(config, format=config.format or "parquet")
        return cls(config, store, list_files(config, store), progress)

    def open(self) -> PageSource:
        """Open them for a new run."""
        if prepared := self._cached(self._key):
            return prepared
        if self._too_large and (groups := self._usual_row_groups(only_training=True)):
            self._warn_of_losses(groups)
            return groups
        groups = None if self._held_out else self._usual_row_groups()
        suited = groups if groups and groups.suits_its_files() else None
        if suited and self.store.get(_CHECKED, self._key) is not None:
            return suited
        if suited and self.listing.size > _MOST_CHECKED and self._looks_clean(suited):
            return suited
        try:
            return self._prepare(self._key, suited)
        except UnreadableTextError as error:
            if groups is None:
                raise
            _LOGGER.warning("%s; the files are read by row groups, without those that are damaged", error)
            return groups

    def could_be_prepared_otherwise(self) -> bool:
        """Whether `open` has not read them by scheme 2, though it could; another format of a text may have been."""
        prepared = self._cached(self._key)
        return prepared.name != DOCUMENTS if prepared else self._are_parquet and not self._too_large

    def as_documents(self) -> PageSource:
        """Open them by scheme 2, whatever they are."""
        key = f"{self._key}-{DOCUMENTS}"
        return self._cached(key) or self._prepare(key, streams=True)

    def row_groups(self, column: str, *, only_training: bool = False) -> "ParquetSource":
        """Open them as parquet files by scheme 1. `only_training`: without the files that are named as held out."""
        from fedgpt2.data.parquet import open_parquet  # imported here, since importing pyarrow takes 0.5 s

        shards, dropped = self.listing.shards(), self._held_out if only_training else ()
        shards = replace(shards, entries=[entry for entry in shards.entries if entry.path not in dropped])
        return open_parquet(shards, column, self.store, self.listing.summary, remote=self.listing.remote)

    @cached_property
    def _key(self) -> str:
        files = [(file.path, file.size, file.version) for file in self.listing.files]
        facts = [_VERSION, files, self.listing.beside, self.config.column, self.config.format, self.config.encoding]
        return blake3.blake3(json.dumps(facts).encode()).hexdigest()[:32]

    @cached_property
    def _held_out(self) -> set[str]:
        paths = [file.path for file in self.listing.files]
        return {path for path, split in zip(paths, splits_of(paths), strict=True) if split is not Split.TRAIN}

    @property
    def _are_parquet(self) -> bool:
        named = all(file.path.lower().endswith(SUFFIXES) for file in self.listing.files)
        return self.config.format == "parquet" if self.config.format else named

    @property
    def _too_large(self) -> bool:
        return self.listing.size * _EXPANSION > self.store.capacity

    @property
    def _larger_cache(self) -> str:
        return f"--data.cache_gb {self.listing.size * _EXPANSION // 10**9 + 1}"

    def _usual_row_groups(self, *, only_training: bool = False) -> "ParquetSource | None":
        """Open them by scheme 1 if they are parquet files that it can read, with a column that is named."""
        if not self._are_parquet:
            return None
        check_files(self.listing, self.config)  # before the files are read for their hashes
        for column in [self.config.column] if self.config.column else USUAL_NAMES:
            with suppress(UnreadableTextError):  # `_prepare` reads more, and names the cause if it cannot
                return self.row_groups(column, only_training=only_training)
        return None

    def _looks_clean(self, groups: "ParquetSource") -> bool:
        """Whether the first row group for training is nearly free of other line ends and of separators."""
        name = f"{self._key}-first"
        if (verdict := self.store.get(_CHECKED, name)) is None:  # it is kept for starts without a network
            documents = groups.documents(Pool.ASSIGN, 0)
            unclean = sum("\r" in text or SEPARATOR in text for text in documents)
            self.store.put(_CHECKED, name, verdict := bytes([unclean <= _UNCLEAN * len(documents)]))
        return any(verdict)

    def _warn_of_losses(self, groups: "ParquetSource") -> None:
        losses = [f"{len(self._held_out):,} test or validation files"] * bool(self._held_out)
        losses += ["the last row groups of the larger files"] * groups.may_leave_out_rows()
        losses += ["the cleaning of line ends and separators"] * (not self._looks_clean(groups))
        if losses:
            _LOGGER.warning(
                "%s is too large for the cache, so it is read by row groups, and %s are left out; %s uses it whole",
                *(self.listing.name, " and ".join(losses), self._larger_cache),
            )

    def _cached(self, key: str) -> PreparedSource | None:
        with self.store.reading(_PREPARED, key) as file:
            return None if file is None else PreparedSource.open(file, self.store.folder / _PREPARED / key, self.store)

    def _prepare(self, key: str, groups: "ParquetSource | None" = None, *, streams: bool = False) -> PageSource:
        """Read the files into the cache; but return `groups` if the rows show that scheme 1 reads them rightly."""
        if self.listing.remote and self._too_large:
            raise CorpusError(
                f"{self.listing.name}: {self.listing.size / 1e9:,.1f} GB would have to be fetched into the cache; name "
                f"fewer files, or the text column of parquet files with --data.column, or set {self._larger_cache}"
            )
        check_files(self.listing, self.config)
        shared = _SharedProgress(self.store, key, self.progress)
        with self.store.lock(_PREPARED, key, advancing=shared.follow):
            if prepared := self._cached(key):  # another process has prepared them meanwhile
                return prepared
            with self.store.writing(_PREPARED, key) as draft, tempfile.TemporaryFile(dir=draft.folder) as index:
                spool = Spool(draft.file, index)
                spool.fill(self.listing, self.config, shared.report)
                if groups and _is_right(groups, spool):
                    self.store.put(_CHECKED, key, b"")
                    return groups
                division = None if streams else in_groups(spool)
                finish(spool, division or in_streams(spool, self.listing.name), "text" if division else DOCUMENTS)
                draft.keep()
                if prepared := PreparedSource.open(draft.file, self.store.folder / _PREPARED / key, self.store):
                    return prepared
        raise CorpusError(f"{self.store.folder}: does not keep what is written; --data.cache names another folder")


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


def _is_right(groups: "ParquetSource", spool: Spool) -> bool:
    """Whether the row groups have the documents of the spool, and no copies of held-out ones for training."""
    rows = groups.rows()
    ends = np.cumsum([count for _, count in rows])
    held = np.array([pool is not Pool.ASSIGN for pool, _ in rows])
    if spool.cleaned or spool.documents != ends[-1]:
        return False
    return not trains_on_held_out(spool, lambda numbers: held[np.searchsorted(ends, numbers, "right")])
