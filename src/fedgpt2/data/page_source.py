"""Pages (shards), the units in which a data set is fetched, and the three pools into which they are divided.

docs/data-scheme.md defines both.
"""

import glob
import hashlib
import json
import os
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from enum import StrEnum
from pathlib import Path, PurePosixPath
from typing import NamedTuple, Protocol

import blake3

from fedgpt2.data.reading import FREE_HEADER, NO_SPLIT, SPLIT_BY_DRAW, SPLIT_BY_KIND, SPLIT_BY_QUESTION
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError

CONVERSATIONS = "conversations"  # name of the source whose pages are whole sequences with marks (`Batch.marked`)
DOCUMENTS = "documents"  # name of the source whose pools are streams of documents; scheme 1 lacks it
_DOCUMENT_TOKENS = 550  # in a document of about 2.5 KB


class Pool(StrEnum):
    """The use of a page; every page is in exactly one pool."""

    ASSIGN = "assign"  # training by miners
    SCORE = "score"  # ranking of miners, and test of each optimizer step (loss gate); its windows are drawn secretly
    REPORT = "report"  # validation loss (val_loss), which decides no pay


class SourceFile(NamedTuple):
    """A file of a corpus, as the manifest lists it."""

    path: str  # relative, with forward slashes: the same on every machine
    size: int  # bytes
    sha256: str  # 64 lower-case hex characters


class PageSource(Protocol):
    """A corpus divided into pages, each a list of documents."""

    @property
    def name(self) -> str:
        """Kind of source, such as "text"; the manifest states it."""
        ...

    @property
    def page_documents(self) -> int:
        """Number of documents per page; 0 if it varies."""
        ...

    @property
    def page_tokens(self) -> int:
        """Approximate number of tokens per page if `page_documents` is 0; otherwise 0."""
        ...

    @property
    def pools(self) -> Mapping[Pool, int]:
        """Number of pages in each pool; each pool's pages are numbered from 0."""
        ...

    @property
    def attribution(self) -> str:
        """The line that the licence of the text requires programs to print; may be empty."""
        ...

    @property
    def store(self) -> Store | None:
        """Disk cache for tokenised pages; None if tokenising again is faster."""
        ...

    def files(self) -> list[SourceFile]:
        """The files as the manifest lists them, in path order."""
        ...

    def documents(self, pool: Pool, page: int) -> list[str]:
        """Read the documents of a page, in order. Raises CorpusError if it does not exist or cannot be read.

        In a source named `DOCUMENTS`, the first is the rest of a document that began in an earlier page, or empty.
        """
        ...


def check_page(source: PageSource, pool: Pool, page: int) -> None:
    """Raise CorpusError unless the source has the page."""
    if not 0 <= page < source.pools[pool]:
        raise CorpusError(f"{source.name}: no shard {page} in the {pool} pool of {source.pools[pool]} shards")


def mark(name: str) -> SourceFile:
    """Return the empty file by which a manifest names a rule of reading."""
    return SourceFile(name, 0, hashlib.sha256().hexdigest())


def split_of(files: Iterable[SourceFile]) -> str:
    """Return `Manifest.split` for the files of a source."""
    marks = SPLIT_BY_DRAW, SPLIT_BY_QUESTION, SPLIT_BY_KIND, NO_SPLIT
    return next((file.path for file in files if file.path in marks and not file.size), "")


def free_header_of(files: Iterable[SourceFile]) -> str:
    """Return `FREE_HEADER` if the files of a source list it; else empty."""
    return next((file.path for file in files if file.path == FREE_HEADER and not file.size), "")


def pool_of(number: int) -> Pool:
    """Return the pool of page `number`, counted from 0: of every 20 pages, the 10th and 20th are held out."""
    return {9: Pool.SCORE, 19: Pool.REPORT}.get(number % 20, Pool.ASSIGN)


def pool_sizes(pages: int) -> Mapping[Pool, int]:
    """Return the number of pages in each pool, for a corpus of `pages` pages that `pool_of` divides into pools."""
    score, report = (pages + 10) // 20, pages // 20
    return {Pool.ASSIGN: pages - score - report, Pool.SCORE: score, Pool.REPORT: report}


def page_number(pool: Pool, page: int) -> int:
    """Convert a page's number in `pool` to its number in the corpus, for a corpus that `pool_of` divides into pools."""
    if pool is Pool.ASSIGN:
        group, place = divmod(page, 18)
        return 20 * group + place + (place >= 9)
    return 20 * page + (9 if pool is Pool.SCORE else 19)


def has_row_groups(source: str) -> bool:
    """Whether the pages of the source with this name are row groups, which are large and may be on the hub."""
    return source == "refinedweb" or source.startswith("parquet:")


def usual_page_tokens(source: PageSource) -> int:
    """Estimate GPT-2's tokens of a page without reading one."""
    return source.page_tokens or source.page_documents * _DOCUMENT_TOKENS


# --- Shards: the files of a corpus, which are listed once with size and hash, and then read in ranges of bytes.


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


# --- Cut running text into documents of about 2.5 KB, as scheme 1 does.

DOCUMENT_BYTES = 2500
PAGE_DOCUMENTS = 8
LEAST_DOCUMENTS = 160

# Patterns that match a break between two documents, best first. One document ends where the match starts, the next one
# begins where the match ends.
# The first line break is written out, so that `re` can skip quickly to the next one.
_BLANK_LINE = re.compile(rb"(?:\r\n|\n)[ \t]*(?:\r?\n[ \t]*)+")
# Three lower-case (or non-ASCII) letters must precede . ! or ?, so that "Mr.", "U. S." and "No." end no sentence.
_SENTENCE = re.compile(
    rb"(?:(?<=[a-z\x80-\xff]{3}[.!?])|(?<=[a-z\x80-\xff]{3}[.!?][\"')\]]))\s+(?=[\"'(A-Z\x80-\xff])"
    rb"|(?<=\xe3\x80\x82|\xef\xbc\x81|\xef\xbc\x9f)"  # the full-width . ! ? of Chinese and Japanese
)
_SPACE = re.compile(rb"\s+")
_CHARACTER = re.compile(rb"(?=[\x00-\x7f\xc0-\xff])")  # before each byte that starts a UTF-8 character
_BREAKS = (_BLANK_LINE, _SENTENCE, _SPACE, _CHARACTER)


def document_spans(raw: bytes, target: int = DOCUMENT_BYTES) -> list[tuple[int, int]]:
    """Cut UTF-8 text into documents; returns their byte ranges [start, end), without surrounding white space.

    A document ends between 0.5 and 1.5 times `target` bytes after its start: at a blank line if there is one, else at
    the end of a sentence, else at white space, else between two characters. Of several such places, the one nearest to
    `target` bytes is used. Text of at most 1.5 x `target` bytes is one document; blank text gives none.
    """
    start, end = _skip_space(raw, 0), len(raw.rstrip())
    spans = []
    while end - start > target * 3 // 2:
        stop, after = _cut(raw, start, end, target)
        spans.append((start, start + len(raw[start:stop].rstrip())))
        start = _skip_space(raw, after)
    if start < end:
        spans.append((start, end))
    return spans


def _skip_space(raw: bytes, start: int) -> int:
    space = _SPACE.match(raw, start)
    return space.end() if space else start


def _cut(raw: bytes, start: int, end: int, target: int) -> tuple[int, int]:
    """Return the end of the document that begins at `start`, and of the break (such as a blank line) after it."""
    low, high, ideal = start + target // 2, start + target * 3 // 2, start + target
    for pattern in _BREAKS:
        found = [m.span() for m in pattern.finditer(raw, low, min(high, end)) if m.start() > start]
        if found:
            return min(found, key=lambda span: abs(span[0] - ideal))
    return high, high  # no break found, which happens only if the bytes are not UTF-8
