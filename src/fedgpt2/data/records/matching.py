"""Decide whether the records in `--data.kept_rows` stand for the files that the other settings name.

They do if they were read with the same settings, and no file was changed or added. So they never hide an edit: changed
files are read anew, and the run's manifest tells whether that makes a difference. Files that are gone stop nothing.
"""

import hashlib
from dataclasses import replace
from pathlib import PurePath

import blake3

from fedgpt2.config import DataSource, path_of
from fedgpt2.config.data import NO_FILES, OFF, READING
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.listing import ListedFile, Listing, list_files
from fedgpt2.data.records.kept import RECORDS, Header, Kept, Original, blocks_of
from fedgpt2.errors import CorpusError, UsageError

IN_MEMORY = "records"  # the folder of a run through which data from memory passes as files
_HASHES = "hashes"  # the kind of files in the cache
_PLACES = ("source", "revision", "held_out", "person", "record")  # they say which rows there are, and not how


def find_files(config: DataSource, store: Store) -> tuple[Listing, Kept | None]:
    """List the files, and return any kept records that stand for them. Raises as `list_files` does."""
    kept = Kept.at(path_of("--data.kept_rows", config.kept_rows) / RECORDS) if config.kept_rows else None
    if kept is None or not is_read_alike(kept.header, config) or not _is_split_alike(kept.header, config):
        return list_files(config, store), None

    header = kept.header
    has_same_name = _last_name(config.source) == _last_name(header.settings["source"])
    try:
        listing = list_files(config, store)
    except (CorpusError, UsageError):  # the files are gone, or the hub cannot be reached
        if not has_same_name:
            raise
        return kept.listing(), replace(kept, missing=(config.source,))

    if _are_same(listing, header.originals, store):
        return listing if header.kind == "pages" else replace(kept.listing(), beside=listing.beside), kept
    paths = {file.path for file in listing.files}
    if has_same_name and _are_same(listing, [each for each in header.originals if each.path in paths], store):
        missing = tuple(each.path for each in header.originals if each.path not in paths)
        return replace(kept.listing(), beside=listing.beside), replace(kept, missing=missing)
    return listing, None


def header_of(listing: Listing, config: DataSource) -> Header:
    """Return the header for the records of these files. Call it before they are read. Raises CorpusError."""
    return Header(
        settings=_settings(config),
        originals=[Original(file.path, file.size, file.version, _sha256(file)) for file in listing.files],
        name=listing.name,
        summary=listing.summary,
        remote=listing.remote,
        beside=list(listing.beside),
        validation=sorted(listing.validation),
        splits=dict(listing.splits),
    )


def is_read_alike(header: Header, config: DataSource) -> bool:
    """Whether `config` reads a file as the kept records were read."""
    settings = _settings(config)
    return all(header.settings.get(name) == settings.get(name) for name in READING if name not in _PLACES)


def _settings(config: DataSource) -> dict[str, str]:
    return {name: str(getattr(config, name)) for name in READING if getattr(config, name)}


def _is_split_alike(header: Header, config: DataSource) -> bool:
    kept = header.settings.get("held_out", "")
    if config.held_out in (NO_FILES, OFF):  # which ignore the splits of the headings
        return kept in ("", NO_FILES, OFF)
    return _last_name(config.held_out) == _last_name(kept)


def _last_name(place: str) -> str:
    return PurePath(place.removeprefix("text:").removeprefix("parquet:")).name


def _are_same(listing: Listing, originals: list[Original], store: Store) -> bool:
    """Whether the files have the content of the `originals`, in their order and under any names."""
    if [file.size for file in listing.files] != [each.size for each in originals]:
        return False
    pairs = zip(listing.files, originals, strict=True)
    return all(file.version == each.version or _cached_sha256(file, store) == each.sha256 for file, each in pairs)


def _cached_sha256(file: ListedFile, store: Store) -> str:
    name = blake3.blake3(f"sha256 {file.size} {file.version}".encode()).hexdigest(16)
    if (digest := store.get(_HASHES, name)) is None:
        store.put(_HASHES, name, digest := _sha256(file).encode())
    return digest.decode()


def _sha256(file: ListedFile) -> str:
    if " " not in file.version:  # on the hub, that is the hash
        return file.version
    content = hashlib.sha256()
    for block in blocks_of(file):
        content.update(block)
    return content.hexdigest()
