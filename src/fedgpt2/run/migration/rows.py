"""Find the records of a run: those that it keeps, or for an earlier release's run, the rows on which it has trained.

A reading counts only if it gives the very pages that the run's manifest describes. These are tried in turn:

1. the rows that 0.9 has kept for a run of a still earlier release (`kept_lines`)
2. today's reading
3. for a run of 0.8 or before, the former `readers`, to which no further one is added
4. the pages that 0.9 has left in the cache (`cached_pages`)

Without the files, none can be tried, and the migration waits for them. If none counts, the run has learnt misread rows,
or its files were edited; it cannot go on. Nothing here writes to the run. Blocking.
"""

from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import IO, TypeVar

import blake3
from msgspec import structs

from fedgpt2.config import DataSource, path_of
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.held_out_rows import Sides
from fedgpt2.data.manifest import Manifest, difference, read_manifest
from fedgpt2.data.packing.packed_pages import packed_for
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.records.kept import RECORDS, Header
from fedgpt2.data.records.recording import record
from fedgpt2.data.records.tables import Records
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UsageError
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.run.migration.cached_pages import prepared_names, write_pages
from fedgpt2.run.migration.kept_lines import KeptLines, former_files
from fedgpt2.run.migration.readers import RELEASES, FormerRecords
from fedgpt2.run.migration.recipe import deduced_recipe
from fedgpt2.run.migration.releases import is_earlier, release_of, run_info
from fedgpt2.run.recipe_file import KEPT_ROWS, stored_recipe
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.run.tokenizer import tokenizer_of
from fedgpt2.system.storage.files import keep_file_to_owner

_Data = TypeVar("_Data", bound=DataSource)
_Write = Callable[[IO[bytes], Header], None]  # writes a file of kept records


def data_as_read(data: _Data, run: Path) -> _Data:
    """Return `data` with the kept records of the run in a folder, if it has begun. Nothing is written to the run."""
    folder = path_of("--data.kept_rows", data.kept_rows) if data.kept_rows else (run / KEPT_ROWS).resolve()
    if (folder / RECORDS).is_file():
        return replace(data, kept_rows=str(folder)) if data.kept_rows or has_checkpoint(run) else data
    manifest = earlier_manifest(run)
    found = manifest and _as_stored(replace(data, kept_rows=""), run, folder, manifest)
    return replace(data, kept_rows=found) if found else data


def earlier_manifest(run: Path) -> Manifest | None:
    """Return the manifest of a run on files of its own that an earlier release has last trained."""
    info = run_info(run)
    manifest = read_manifest(run) if info and is_earlier(info) and has_checkpoint(run) else None
    return None if manifest is None or manifest.has_sites else manifest


def earlier_source(data: DataSource, run: Path) -> PreparedSource | None:
    """Return the pages of an earlier release's run, if some reading of the files `data` gives them."""
    manifest = earlier_manifest(run)
    if manifest is None or manifest.source not in (DOCUMENTS, CONVERSATIONS):
        return None
    return _stored_source(data_as_read(data, run), manifest, tokenizer_of(run, manifest))


def sides_of(data: DataSource, run: Path) -> Sides | None:
    """Return the sides of the run in a folder, whose files `data` names; None if they are unknown.

    A release before 0.8 has noted none, so they are known only while its files are unchanged.
    """
    sides = (stored_recipe(run) or deduced_recipe(run)).sides
    manifest = earlier_manifest(run)
    if sides is None and manifest and not manifest.trained_on_held_out and (source := earlier_source(data, run)):
        return source.sides()
    return sides


def _as_stored(config: DataSource, run: Path, former: Path, stored: Manifest) -> str:
    """Return a folder of the cache with records that give the manifest `stored`; "" if today's do, or none.

    `former`: the folder in which 0.9 may have kept rows.
    """
    if stored.source not in (DOCUMENTS, CONVERSATIONS):
        return ""
    tokenizer = tokenizer_of(run, stored)
    store = Store.open(config.cache, config.cache_gb)
    kind = f"rows-{stored.text_digest()[:16]}"
    found = replace(config, kept_rows=str(store.folder / kind))
    if store.names(kind) and _stored_source(found, stored, tokenizer):
        return found.kept_rows
    if not former_files(former) and _stored_source(config, stored, tokenizer):
        return ""
    try:
        files = Files.of(config, lambda _share: None)
        header = files.by(replace(files.rules, template=stored.template if stored.packed else None)).header()
    except (CorpusError, UsageError):  # opening `config` names the fault
        return ""
    for reader, write in _readings(files.by(replace(files.rules, template=stored.template)), run, former, stored):
        key = blake3.blake3(f"{header.key} {kind} {reader}".encode()).hexdigest(16)
        with suppress(CorpusError, UsageError), store.writing(kind, RECORDS) as draft:  # that reader refuses them
            keep_file_to_owner(draft.file)
            write(draft.file, structs.replace(header, key=key, reader=reader))
            draft.keep()
            if _stored_source(found, stored, tokenizer):
                return found.kept_rows
    store.remove(kind, RECORDS)
    return ""


def _readings(files: Files, run: Path, former: Path, stored: Manifest) -> Iterator[tuple[str, _Write]]:
    """Yield the readings beside today's, each with its name."""

    def write(records: Callable[[], Records], file: IO[bytes], header: Header) -> None:
        record(records(), file, header)

    if former_files(former):
        yield "kept by 0.9", partial(write, partial(KeptLines, files, former))
    info = run_info(run)
    for release in RELEASES if info and (info.reading_unconfirmed or release_of(info.versions) <= RELEASES[0]) else ():
        yield ".".join(map(str, release)), partial(write, partial(FormerRecords, files, release))
    for name in prepared_names(files, stored):
        yield f"0.9 {name}", partial(write_pages, files.store, name)


def _stored_source(config: DataSource, stored: Manifest, tokenizer: Tokenizer) -> PreparedSource | None:
    """Return the prepared files of `config` if they have the pages of the manifest `stored`; otherwise None."""
    try:
        source = open_source(config, stored)
        if isinstance(source, PreparedSource) and source.name == RENDERED and stored.packed:
            source = packed_for(stored, source, tokenizer)
    except (CorpusError, UsageError):  # today's readers refuse some files that earlier ones took
        return None
    return source if isinstance(source, PreparedSource) and difference(stored, source) is None else None
