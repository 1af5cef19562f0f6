"""Find the rows on which an earlier release's run has trained, if its unchanged files are now read otherwise.

The former readers (`readers`) write the documents of each file as kept rows (`data.files.kept_rows`). These count
only if they give the very pages that the run's manifest describes. Nothing here writes to the run. Blocking.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TypeVar

import numpy as np
from msgspec import structs

from fedgpt2.config import DataSource, Model
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.kept_rows import kept_name
from fedgpt2.data.files.listing import ListedFile
from fedgpt2.data.files.opening import opened_file, with_sheets
from fedgpt2.data.formats import format_of
from fedgpt2.data.formats.open_file import Batch, Document, LongDocument, within_limits
from fedgpt2.data.held_out_rows import HELD_OUT_SHARE, Seen, Sides, draw_of, keys_of, text_key, to_bytes
from fedgpt2.data.manifest import Manifest, difference, read_manifest
from fedgpt2.data.packing.packed_pages import packed_for
from fedgpt2.data.page_source import CONVERSATIONS, DOCUMENTS
from fedgpt2.data.preparation.prepared_file import RENDERED, PreparedSource
from fedgpt2.data.preparation.spool import parts_of
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.sources import open_source
from fedgpt2.errors import CorpusError, UnreadableTextError, UsageError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import Tokenizer
from fedgpt2.run.migration.readers import RELEASES, FormerFile, Release
from fedgpt2.run.migration.recipe import deduced_recipe
from fedgpt2.run.migration.releases import is_earlier, release_of, run_info
from fedgpt2.run.recipe_file import KEPT_ROWS, stored_recipe
from fedgpt2.run.settings import has_checkpoint
from fedgpt2.run.tokenizer import stored_tokenizer

_Data = TypeVar("_Data", bound=DataSource)


def data_as_read(data: _Data, run: Path) -> _Data:
    """Return `data` with the kept rows of the run in a folder, if it needs any. Nothing is written to the run."""
    if data.kept_rows:
        return data
    if (run / KEPT_ROWS).is_dir():
        return replace(data, kept_rows=str((run / KEPT_ROWS).resolve()))
    if manifest := _earlier_manifest(run):
        return replace(data, kept_rows=as_stored(data, manifest, _tokenizer_of(run, manifest)).kept_rows)
    return data


def _earlier_manifest(run: Path) -> Manifest | None:
    """Return the manifest of a run on files of its own that an earlier release has last trained."""
    info = run_info(run)
    manifest = read_manifest(run) if info and is_earlier(info) and has_checkpoint(run) else None
    return None if manifest is None or manifest.has_sites else manifest


def _tokenizer_of(run: Path, manifest: Manifest) -> Tokenizer:
    return stored_tokenizer(run, Model()) if manifest.own_tokenizer else GPT2Tokenizer(manifest.added_tokens)


def sides_in_todays_reading(data: DataSource, run: Path) -> Sides | None:
    """Return the sides of the run in a folder, whose files `data` names; None if they are unknown.

    A release before 0.8 has noted none, so they are known only while its files are unchanged. Of a run of an earlier
    release, they also include the rows that are now spelt otherwise.
    """
    sides = (stored_recipe(run) or deduced_recipe(run)).sides
    manifest = _earlier_manifest(run)
    if manifest is None or manifest.source not in (DOCUMENTS, CONVERSATIONS):
        return sides
    if sides is None and not manifest.trained_on_held_out:
        source = stored_source(data_as_read(data, run), manifest, _tokenizer_of(run, manifest))
        sides = source.sides() if source else None
    info = run_info(run)
    if sides is None or info is None:
        return None
    return structs.replace(sides, trained=sides.trained | respelt_rows(data, manifest, release_of(info.versions)))


def as_stored(config: DataSource, stored: Manifest, tokenizer: Tokenizer) -> DataSource:
    """Return the settings that give the pages of the manifest `stored`; `config` if no reading of its files does.

    Kept rows that this takes are in the cache.
    """
    if stored.source not in (DOCUMENTS, CONVERSATIONS) or stored_source(config, stored, tokenizer):
        return config
    store = Store.open(config.cache, config.cache_gb)
    for release in RELEASES:
        kind = f"rows-{stored.text_digest()[:16]}-{'.'.join(map(str, release))}"
        former = replace(config, kept_rows=str(store.folder / kind))
        with suppress(CorpusError, UsageError):  # that release has not read them; opening `config` names any fault
            _write_rows(_files(config, stored), release, kind)
            if stored_source(former, stored, tokenizer):
                return former
        for name in store.names(kind):
            store.remove(kind, name)
    return config


def stored_source(config: DataSource, stored: Manifest, tokenizer: Tokenizer) -> PreparedSource | None:
    """Return the prepared files of `config` if they have the pages of the manifest `stored`; otherwise None."""
    try:
        source = open_source(config, stored)
        if isinstance(source, PreparedSource) and source.name == RENDERED and stored.packed:
            source = packed_for(stored, source, tokenizer)
    except (CorpusError, UsageError):  # today's readers refuse some files that earlier ones took
        return None
    return source if isinstance(source, PreparedSource) and difference(stored, source) is None else None


def respelt_rows(config: DataSource, stored: Manifest, release: Release) -> Seen:
    """Return the rows of today's reading whose questions that `release` has spelt otherwise. Raises CorpusError.

    A run knows its rows by their texts, so it cannot tell on which side these were, and they all count as trained.
    """
    if config.source in ("sample", "refinedweb"):
        return Seen()
    files = _files(replace(config, kept_rows=""), stored)
    respelt: set[int] = set()
    for listed in () if files.too_large else files.listing.files:
        with suppress(UnreadableTextError), within_limits(listed.path):  # only one of the readings has the file
            respelt |= _respelt(files, listed, release)
    return Seen(to_bytes(np.fromiter(respelt, np.uint64)), min([HELD_OUT_SHARE, *map(draw_of, respelt)]))


def _respelt(files: Files, listed: ListedFile, release: Release) -> set[int]:
    with files.listing.open(listed) as raw:
        former = FormerFile(listed.path, raw, files.config, files.rules, release)
        if not former.has_records:
            return set()
        known = _questions(former.documents()[1])
    listing, _ = with_sheets(replace(files.listing, files=[listed]), files.config, files.rules)
    today: set[int] = set()
    for table in listing.files:
        with opened_file(listing, table, files.config, files.rules, lambda _size: None) as file:
            today |= _questions(format_of(file).read(file))
    return today - known


def _files(config: DataSource, stored: Manifest) -> Files:
    files = Files.of(config, lambda _share: None)
    return files.by(replace(files.rules, template=stored.template))


def _write_rows(files: Files, release: Release, kind: str) -> None:
    """Write the kept rows that are not yet among the cache's files of this `kind`."""
    there = set(files.store.names(kind))
    for listed in files.listing.files:
        name = kept_name(listed, files.config, files.store)
        with files.listing.open(listed) as raw, within_limits(listed.path):
            file = FormerFile(listed.path, raw, files.config, files.rules, release)
            if name not in there and file.has_records:
                with files.store.writing(kind, name) as draft:
                    draft.file.writelines(file.lines_to_keep())
                    draft.file.flush()
                    draft.keep()


def _questions(batches: Iterable[Batch]) -> set[int]:
    return {key for batch in batches if not isinstance(batch, LongDocument) for key in _keys(batch)}


def _keys(documents: Sequence[Document]) -> Iterator[int]:
    for document in documents:
        if isinstance(document, Chat):
            yield keys_of(document).question
        else:
            yield from (text_key(part.encode(errors="replace")) for part in parts_of(document))
