"""Shards: the files of a corpus, which are listed once with size and hash, and then read in ranges of bytes."""

import glob
import hashlib
import json
import os
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

import blake3

from fedgpt2.data.disk_cache import Store
from fedgpt2.data.page_source import SourceFile
from fedgpt2.errors import CorpusError


@dataclass(frozen=True)
class Shards:
    """The files of a corpus, in path order."""

    name: str  # value of `--data.source`, or URL of the files on the hub
    entries: Sequence[SourceFile]
    read: Callable[[SourceFile, int, int], bytes]  # file, start, stop -> bytes [start, stop); raises CorpusError

    def summary(self, name: str) -> SourceFile:
        """Return one entry that stands for all files, with their total size and the SHA-256 of the listing."""
        sha256 = hashlib.sha256(to_json(self.entries)).hexdigest()
        return SourceFile(name, sum(entry.size for entry in self.entries), sha256)


def to_json(entries: Sequence[SourceFile]) -> bytes:
    """Encode a listing as canonical JSON: a list of [path, size, SHA-256]."""
    return json.dumps([list(entry) for entry in entries], separators=(",", ":"), ensure_ascii=False).encode()


def fixed_folder(pattern: PurePosixPath) -> PurePosixPath:
    """Return the folder before the first wildcard of a glob pattern; without a wildcard, the folder of the file."""
    return next((folder for folder in pattern.parents if not glob.has_magic(str(folder))), PurePosixPath())


def local_shards(source: str, root: Path, names: Sequence[str], store: Store) -> Shards:
    """Hash the files with these `names` in the folder `root`. Raises CorpusError if one cannot be read."""

    def read(file: SourceFile, start: int, stop: int) -> bytes:
        return read_range(root / file.path, file.size, start, stop)

    return Shards(source, [_local_file(name, root / name, store) for name in names], read)


def _local_file(name: str, path: Path, store: Store) -> SourceFile:
    """Return a file with its SHA-256, which is cached until the file's size or modification time changes."""
    try:
        status = path.stat()
        key = f"{path.resolve()}\n{status.st_size}\n{status.st_mtime_ns}\n{status.st_ino}"
        cached = blake3.blake3(key.encode("utf-8", "surrogateescape")).hexdigest()[:32]
        sha256 = store.get("hashes", cached)
        if sha256 is None:
            with path.open("rb") as file:
                sha256 = hashlib.file_digest(file, "sha256").hexdigest().encode("ascii")
            store.put("hashes", cached, sha256)
    except OSError as error:
        raise CorpusError(f"{path}: cannot be read ({error.strerror})") from error
    return SourceFile(name, status.st_size, sha256.decode("ascii"))


def read_range(path: Path, size: int, start: int, stop: int) -> bytes:
    """Read bytes [start, stop) of a file. Raises CorpusError if that fails, or if it no longer has `size` bytes."""
    try:
        with path.open("rb") as file:
            size_now = file.seek(0, os.SEEK_END)
            file.seek(start)
            data = file.read(stop - start)
    except OSError as error:
        raise CorpusError(f"{path}: cannot be read ({error.strerror})") from error
    if size_now != size or len(data) != stop - start:
        raise CorpusError(f"{path}: has changed since the run began")
    return data
