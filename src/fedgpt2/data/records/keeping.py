"""Bring the records of a user's files into a run: through the cache, to which they are written while they are read."""

import logging
import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path, PurePath

from msgspec import structs

from fedgpt2.data.disk_cache import Draft, Store
from fedgpt2.data.files.listing import Listing
from fedgpt2.data.records import kept as kept_file
from fedgpt2.data.records.kept import Header, Kept, blocks_of, with_end
from fedgpt2.data.records.matching import IN_MEMORY
from fedgpt2.data.records.recording import Recording, intact_in, record
from fedgpt2.data.records.tables import Records
from fedgpt2.system.storage.files import keep_file_to_owner

_LOGGER = logging.getLogger(__name__)

_RECORDS = "records"  # the kind of files in the cache


@dataclass(frozen=True)
class Keeper:
    """Keeps the records of some files. Methods raise CorpusError, and as `kept.store` does."""

    listing: Listing
    kept: Kept | None  # the records that are read in their place
    store: Store
    key: str  # of their reading, in the cache
    records: Callable[[], Records]
    header: Callable[[], Header]

    @contextmanager
    def recording(self) -> Iterator[Records]:
        """Yield the records, which the block must read whole. A run can then take them without reading again."""
        records = self.records()
        if self.kept or self._is_too_large:
            yield records
            return
        with self._draft() as draft:
            recording = Recording(records, draft.file, self.header())
            yield recording
            recording.finish()
            draft.keep()

    def keep(self, path: Path, *, as_files: bool = False) -> None:
        """Store the records at `path`, or else the files themselves; of too large files, leave nothing there."""
        if self.kept:
            _tell_of_missing(self.kept, path)
            self.kept.copy_to(path)
        elif self._is_too_large:
            kept_file.discard(path)
        elif as_files:
            parts = (block for file in self.listing.files for block in blocks_of(file))
            kept_file.store(path, with_end(parts, structs.replace(self.header(), kind="files")))
        else:
            with self._recorded() as recorded:
                kept_file.store(path, blocks_of(recorded.file))

    @contextmanager
    def _recorded(self) -> Iterator[Kept]:
        """Yield what `recording` has written; if the cache has lost it, read the files again."""
        with ExitStack() as stack:
            cached = stack.enter_context(self.store.reading(_RECORDS, self._name))
            recorded = intact_in(cached) if cached else None
            if recorded is None:
                draft = stack.enter_context(self._draft())
                record(self.records(), draft.file, self.header())
                recorded = intact_in(draft.file)
            if recorded is None:
                raise self.store.forgetful()
            yield recorded

    @contextmanager
    def _draft(self) -> Iterator[Draft]:
        with self.store.writing(_RECORDS, self._name) as draft:
            keep_file_to_owner(draft.file)  # it has the columns that are not read, too
            yield draft

    @property
    def _name(self) -> str:
        return f"{self.key}-{os.geteuid()}"  # users may share a cache

    @property
    def _is_too_large(self) -> bool:
        return self.listing.size > kept_file.MOST_BYTES


def _tell_of_missing(kept: Kept, path: Path) -> None:
    if kept.missing and PurePath(kept.header.settings["source"]).parent.name != IN_MEMORY:
        more = f" and {len(kept.missing) - 1:,} more files" * (len(kept.missing) > 1)
        _LOGGER.warning(
            "cannot find %s%s, so the run goes on with all records that it keeps in %s",
            *(kept.missing[0], more, path.parent),
        )
