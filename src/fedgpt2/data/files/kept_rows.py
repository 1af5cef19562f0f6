"""Read the rows that a run has kept in place of the files that they are from. All functions block.

If a new release reads a file otherwise, a stored run still needs the pages that its manifest describes, or it would
lose its validation loss. So its migration stores the file's documents in the folder `--data.kept_rows`
(`formats.kept_rows`). Their name follows from the file's content, so they never hide an edit.
"""

import json
from dataclasses import replace

import blake3

from fedgpt2.config import DataSource, path_of
from fedgpt2.config.data import READING
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.listing import ListedFile, Listing, local_file

_HASHES = "hashes"  # the kind of files in the cache
_BLOCK_BYTES = 4 << 20


def with_kept_rows(listing: Listing, config: DataSource, store: Store) -> Listing:
    """Return the listing in which each file that has kept rows has their bytes. Raises CorpusError."""
    if not (config.kept_rows and (folder := path_of("--data.kept_rows", config.kept_rows)).is_dir()):
        return listing
    files = []
    for file in listing.files:
        kept = folder / kept_name(file, config, store)
        files.append(local_file(file.path, kept) if kept.is_file() else file)
    return replace(listing, files=files)


def kept_name(file: ListedFile, config: DataSource, store: Store) -> str:
    """Return the name of the kept rows of a file that is read with these settings. Raises CorpusError."""
    settings = {name: getattr(config, name) for name in READING if name not in ("source", "revision", "held_out")}
    facts = [_content_digest(file, store), sorted(each for each in settings.items() if each[1])]
    return f"{blake3.blake3(json.dumps(facts).encode()).hexdigest(16)}.jsonl"


def _content_digest(file: ListedFile, store: Store) -> str:
    name = blake3.blake3(f"{file.size} {file.version}".encode()).hexdigest(16)
    if (digest := store.get(_HASHES, name)) is None:
        content = blake3.blake3()
        for start in range(0, file.size, _BLOCK_BYTES):
            content.update(file.read(start, min(file.size, start + _BLOCK_BYTES)))
        store.put(_HASHES, name, digest := content.digest())
    return digest.hex()
