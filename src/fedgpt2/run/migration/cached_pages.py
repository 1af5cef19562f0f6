"""Find the pages that 0.9 has prepared of a run's files in the cache, and keep them in place of records. Blocking.

Their name follows from the files' sizes, inodes and times of change, so they are never those of edited files.
"""

import json
from collections.abc import Iterator
from functools import partial
from itertools import product
from typing import IO

import blake3
from msgspec import structs

from fedgpt2.config.data import NO_FILES, OFF, READING
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.preparation.user_files import PREPARED, Files
from fedgpt2.data.records.frames import frame
from fedgpt2.data.records.kept import Header, with_end
from fedgpt2.errors import CorpusError

_SETTINGS = ("source", "revision", "column", "format", "encoding", "sheet", "roles", "held_out", "person")  # of 0.9
_PART_BYTES = 4 << 20


def prepared_names(files: Files, stored: Manifest) -> list[str]:
    """Return the names of the prepared files of 0.9 in the cache that may have the pages of the manifest `stored`."""
    there = set(files.store.names(PREPARED))
    return [name for name in possible_names(files, stored) if name in there]


def possible_names(files: Files, stored: Manifest) -> Iterator[str]:
    """Yield the names under which 0.9 may have prepared the files for the manifest `stored`."""
    config = files.config
    if any(getattr(config, name) for name in READING if name not in _SETTINGS):
        return
    listed = [(file.path, file.size, file.version) for file in files.listing.files]
    templates = [[stored.template.digest(), rule] for rule in ("question", "text")] if stored.template else [None]
    splits = (OFF, NO_FILES) if config.held_out == OFF else (config.held_out,)
    for held_out, template in product(splits, templates):
        settings = [held_out if name == "held_out" else getattr(config, name) for name in _SETTINGS[2:]]
        name = blake3.blake3(json.dumps(["0.9.0", 6, listed, *settings, files.rules.cuts, template]).encode())
        yield from (name.hexdigest(16), f"{name.hexdigest(16)}-documents")


def write_pages(store: Store, name: str, file: IO[bytes], header: Header) -> None:
    """Write the prepared file `name` as a file of kept records. Raises CorpusError or OSError."""
    with store.reading(PREPARED, name) as prepared:
        if prepared is None:
            raise CorpusError(f"{store.folder}: has lost {name}")
        parts = iter(partial(prepared.read, _PART_BYTES), b"")
        file.writelines(with_end(map(frame, parts), structs.replace(header, kind="pages")))
    file.flush()
