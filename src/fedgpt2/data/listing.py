"""List the files that `--data.source` names: a file, a folder, a glob, or a dataset on the Hugging Face hub."""

import glob
import io
import os
import re
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path, PurePosixPath
from typing import IO, Any
from urllib.parse import unquote

from fedgpt2.config import DataSource, path_of
from fedgpt2.data.pages import SourceFile
from fedgpt2.data.shards import Shards, fixed_folder, local_shards, read_range
from fedgpt2.data.store import Store
from fedgpt2.errors import CorpusError, UsageError

__all__ = ["ListedFile", "Listing", "list_files"]

_HUB = re.compile(r"hf://datasets/([^/@]+/[^/@]+)(?:@(refs/convert/\w+|refs/pr/\d+|[^/]+))?(?:/(.*))?")
# files in a folder that describe the text, or that other programs leave there
_BESIDE = re.compile(
    r"(readme|licen[cs]e)(\.\w+)?|(.*/)?(dataset_infos?\.json|dataset_dict\.json|_success|thumbs\.db|desktop\.ini)"
    r"|(.*/)?(\.|__macosx/).*",
    re.IGNORECASE,
)
_REQUEST_BYTES = 4 << 20  # least bytes to fetch from the hub at once


@dataclass(frozen=True)
class ListedFile:
    """A file that has not been read yet."""

    path: str  # relative, with forward slashes
    size: int  # bytes
    version: str  # changes whenever the content does
    read: Callable[[int, int], bytes]  # start, stop -> bytes [start, stop); raises CorpusError


@dataclass(frozen=True)
class Listing:
    """The files of a source, in path order by code point."""

    name: str  # value of `--data.source`, or URL of the files on the hub
    pattern: str  # glob that names the files
    summary: str  # their name in a manifest of scheme 1 that has one entry for all
    files: Sequence[ListedFile]
    beside: Sequence[str]  # paths of the files in a folder that are no part of the text, such as README.md
    shards: Callable[[], Shards]  # the files with their SHA-256, for which local files must be read
    remote: bool = False

    @property
    def size(self) -> int:
        """Bytes of all files."""
        return sum(file.size for file in self.files)

    def open(self, file: ListedFile, on_read: Callable[[int], None] = lambda _: None) -> IO[bytes]:
        """Open a file for reading; `on_read` gets the number of bytes whenever some were read."""
        return io.BufferedReader(_Ranges(file, on_read), _REQUEST_BYTES if self.remote else 1 << 16)


class _Ranges(io.RawIOBase):
    """A seekable file that is read in ranges."""

    def __init__(self, file: ListedFile, on_read: Callable[[int], None]) -> None:
        self._file, self._on_read, self._place = file, on_read, 0

    def readable(self) -> bool:
        return True

    def seekable(self) -> bool:
        return True

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        self._place = offset + (0, self._place, self._file.size)[whence]
        return self._place

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401
        size = max(0, min(len(buffer), self._file.size - self._place))
        if size:
            buffer[:size] = self._file.read(self._place, self._place + size)
            self._place += size
            self._on_read(size)
        return size


def list_files(config: DataSource, store: Store) -> Listing:
    """List the files of `--data.source`, which may begin with `text:` or `parquet:`.

    Raises UsageError if it is neither a path nor a dataset's URL, CorpusError if it names no file.
    """
    text = re.sub(r"^(text|parquet):", "", config.source)
    if "://" in text:
        return _on_hub(config, text, store)
    word = text == config.source and not re.search(r"[./*?\[]", text)
    if not text or (word and not Path(text).exists()):
        raise UsageError(
            f"--data.source {config.source}: no such source; one of refinedweb, sample, "
            "or a file, a folder, a glob or hf://datasets/OWNER/NAME"
        )
    return _local(config.source, path_of("--data.source", text), store)


def _local(source: str, path: Path, store: Store) -> Listing:
    folder = path.is_dir()
    root = path if folder else path.parent if path.exists() else Path(fixed_folder(PurePosixPath(path)))
    pattern = "**/*" if folder else glob.escape(path.name) if path.exists() else path.relative_to(root).as_posix()
    found = _walk(root) if folder else glob.glob(pattern, root_dir=root, recursive=True)
    names = sorted({Path(name).as_posix() for name in found if (root / name).is_file()})
    beside = [name for name in names if folder and _BESIDE.fullmatch(name)]
    names = sorted({*names} - {*beside})
    if not names:
        hub = re.fullmatch(r"[\w-]+/[\w-]+", source) and not root.exists()
        raise CorpusError(f"{source}: names no file" + (f"; on the hub it is hf://datasets/{source}" if hub else ""))
    files = [_local_file(name, root / name) for name in names]
    shards = partial(local_shards, source, root, names, store)
    return Listing(source, str(root / pattern), "*.parquet" if folder else path.name, files, beside, shards)


def _walk(root: Path) -> Iterator[str]:
    """Yield the paths of the files in a folder and its subfolders, but for hidden ones. Links are followed once."""

    def refuse(error: OSError) -> None:
        raise CorpusError(f"{error.filename}: cannot be read ({error.strerror})") from error

    seen: set[str] = set()
    for folder, inner, files in os.walk(root, onerror=refuse, followlinks=True):
        again = (real := os.path.realpath(folder)) in seen
        seen.add(real)
        inner[:] = [] if again else sorted(name for name in inner if not name.startswith("."))
        yield from (str(Path(folder, name).relative_to(root)) for name in files if not (again or name.startswith(".")))


def _local_file(name: str, path: Path) -> ListedFile:
    try:
        name.encode("utf-8")
        status = path.stat()
    except UnicodeEncodeError as error:
        raise CorpusError(f"{path!a}: its name is not UTF-8") from error
    except OSError as error:
        raise CorpusError(f"{path}: cannot be read ({error.strerror})") from error
    version = f"{status.st_dev} {status.st_ino} {status.st_mtime_ns} {status.st_ctime_ns}"
    return ListedFile(name, status.st_size, version, partial(read_range, path, status.st_size))


def _on_hub(config: DataSource, url: str, store: Store) -> Listing:
    from fedgpt2.data.hub import Hub, hub_shards  # imported here, since importing huggingface_hub takes 0.3 s

    if not (found := _HUB.fullmatch(url)):
        raise UsageError(f"--data.source {config.source}: write hf://datasets/OWNER/NAME[@REVISION][/GLOB]")
    repo, revision, pattern = found[1], unquote(found[2] or config.revision or "main"), (found[3] or "").strip("/")
    folder = not glob.has_magic(pattern) and not PurePosixPath(pattern).suffix[1:2].isalpha()
    pattern = f"{pattern}/**".lstrip("/") if folder else pattern
    shards = hub_shards(Hub(repo, revision), pattern, store)

    def is_beside(entry: SourceFile) -> bool:
        return folder and bool(_BESIDE.fullmatch(entry.path) or entry.path.endswith(".py"))

    entries = [entry for entry in shards.entries if not is_beside(entry)]
    if not entries:
        raise CorpusError(f"{url}: has no data files; its conversion may: hf://datasets/{repo}@refs/convert/parquet")
    files = [ListedFile(*entry, partial(shards.read, entry)) for entry in entries]
    beside = [entry.path for entry in shards.entries if is_beside(entry)]
    chosen = partial(Shards, shards.name, entries, shards.read)
    return Listing(shards.name, shards.name, shards.name, files, beside, chosen, remote=True)
