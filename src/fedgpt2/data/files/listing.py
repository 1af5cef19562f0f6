"""List the files that `--data.source` names: a file, a folder, a glob, or a dataset on the Hugging Face hub."""

import glob
import io
import os
import re
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import cache, partial
from pathlib import Path, PurePosixPath
from typing import IO, Any
from urllib.parse import unquote

from fedgpt2.config import DataSource, path_of
from fedgpt2.config.data import NO_FILES, OFF
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.files.card import CARD, CARD_BYTES
from fedgpt2.data.files.folders import Folder, folder_of
from fedgpt2.data.files.held_out_names import Split, matches
from fedgpt2.data.files.shards import Shards, fixed_folder, local_shards, read_range
from fedgpt2.data.formats.sheets.cells import ChosenSheet
from fedgpt2.errors import CorpusError, UsageError

_HUB = re.compile(r"hf://datasets/([^/@]+/[^/@]+)(?:@(refs/convert/\w+|refs/pr/\d+|[^/]+))?(?:/(.*))?")
_REQUEST_BYTES = 4 << 20  # least bytes to fetch from the hub at once
_RUN = "a run's directory"
# The locks are made before any other file of their folders.
_MARKS = {
    "ledger.sqlite": _RUN,
    "logs/lock": _RUN,
    "journal.sqlite": "a miner's directory",
    "text/locks": "the cache",
    "hotkeys": "a wallet",
}


@dataclass(frozen=True)
class ListedFile:
    """A file that has not been read yet."""

    path: str  # relative, with forward slashes
    size: int  # bytes
    version: str  # changes whenever the content does
    read: Callable[[int, int], bytes]  # start, stop -> bytes [start, stop); raises CorpusError
    sheet: ChosenSheet | None = None  # if the entry stands for one sheet of a workbook; see `with_sheets`


@dataclass(frozen=True)
class Listing:
    """The files of a source, in path order by code point."""

    name: str  # value of `--data.source`, or URL of the files on the hub
    pattern: str  # glob that names the files
    summary: str  # their name in a manifest of scheme 1 that has one entry for all
    files: Sequence[ListedFile]
    beside: Sequence[str]  # what is no part of the text, such as README.md, each with the reason
    shards: Callable[[], Shards]  # the files with their SHA-256, for which local files must be read
    remote: bool = False
    doubt: str = ""  # see `Folder`
    splits: Mapping[str, Split] = field(default_factory=dict)  # likewise
    validation: frozenset[str] = frozenset()  # paths of the `files` that `--data.held_out` names as a source of its own

    @property
    def size(self) -> int:
        """Bytes of all files."""
        return sum(file.size for file in self.files)

    def open(self, file: ListedFile, on_read: Callable[[int], None] = lambda _: None) -> IO[bytes]:
        """Open a file for reading; `on_read` gets the number of bytes whenever some were read."""
        return io.BufferedReader(Ranges(file, on_read), _REQUEST_BYTES if self.remote else 1 << 16)


class Ranges(io.RawIOBase):
    """A seekable file that is read in ranges."""

    def __init__(self, file: ListedFile, on_read: Callable[[int], None] = lambda _: None) -> None:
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
    """List the files of `--data.source`, which may begin with `text:` or `parquet:`, and those of `--data.held_out`.

    Raises UsageError if it is neither a path nor a dataset's URL, CorpusError if it names no file.
    """
    listing = _listed(config, store)
    named = config.held_out
    n_inside = sum(matches(file.path, named) for file in listing.files)
    if named in ("", NO_FILES, OFF) or 0 < n_inside < len(listing.files):
        return listing
    path = os.path.expanduser(named)
    is_elsewhere = _HUB.fullmatch(named) or os.path.exists(path) or (not n_inside and glob.glob(path, recursive=True))
    if not is_elsewhere:
        return listing  # `splits_of` says what is wrong
    return _with_validation(listing, _listed(replace(config, source=named, revision=""), store))


def _with_validation(listing: Listing, validation: Listing) -> Listing:
    """Add the files of `validation`, which may also be among those of `listing`. Raises UsageError if all are."""
    versions = {file.version for file in validation.files}
    training = [file for file in listing.files if file.version not in versions]
    if not training:
        raise UsageError(f"--data.held_out {validation.name}: names all of the files; {OFF} trains on everything")
    taken = {file.path for file in training}
    held = [replace(file, path=f"../{file.path}") if file.path in taken else file for file in validation.files]
    return replace(listing, files=[*training, *held], validation=frozenset(file.path for file in held))


def _listed(config: DataSource, store: Store) -> Listing:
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
    if folder and (what := own_folder(root)):
        raise CorpusError(f"{source}: is {what}; keep the data set in a folder of its own, or choose another --run.dir")
    own: dict[str, str] = {}
    found = _walk(root, own) if folder else _outside_own(root, glob.glob(pattern, root_dir=root, recursive=True), own)
    names = sorted({Path(name).as_posix() for name in found if (root / name).is_file()})
    sorted_out = (
        folder_of(source.rstrip("/"), names, partial(_local_card, root), is_published=False) if folder else Folder()
    )
    beside = [_not_data(name, (root / name).stat().st_size, why) for name, why in sorted_out.beside.items()]
    beside += (f"{name}/ ({what})" for name, what in sorted(own.items()))
    names = [name for name in names if name not in sorted_out.beside]
    if not names:
        hub = re.fullmatch(r"[\w-]+/[\w-]+", source) and not root.exists()
        raise CorpusError(f"{source}: names no file" + (f"; on the hub it is hf://datasets/{source}" if hub else ""))
    files = [local_file(name, root / name) for name in names]
    shards = partial(local_shards, source, root, names, store)
    whole, summary = str(Path(glob.escape(str(root)), pattern)), "*.parquet" if folder else path.name
    return Listing(source, whole, summary, files, beside, shards, doubt=sorted_out.doubt, splits=sorted_out.splits)


def _local_card(root: Path) -> bytes:
    file = local_file(CARD, root / CARD)
    return file.read(0, min(file.size, CARD_BYTES))


def _not_data(path: str, size: int, why: str) -> str:
    return f"{path} ({size:,} bytes, {why}; a glob reads it)"


def _outside_own(root: Path, names: Sequence[str], own: dict[str, str]) -> Iterator[str]:
    """Yield the paths that are not in a folder of this program; add such folders to `own`, with what they are."""
    kind = cache(lambda folder: own_folder(root / folder))
    for name in names:
        if (folder := next(filter(kind, Path(name).parents[-2::-1]), None)) is None:
            yield name
        else:
            own[folder.as_posix()] = kind(folder)


def _walk(root: Path, own: dict[str, str]) -> Iterator[str]:
    """Yield the paths of the files in a folder and its subfolders, but for hidden ones. Links are followed once.

    The folders of this program are not entered, but added to `own` with what they are.
    """

    def refuse(error: OSError) -> None:
        raise CorpusError(f"{error.filename}: cannot be read ({error.strerror})") from error

    seen: set[str] = set()
    for folder, inner, files in os.walk(root, onerror=refuse, followlinks=True):
        again = (real := os.path.realpath(folder)) in seen
        seen.add(real)
        if what := own_folder(Path(folder)):
            own[Path(folder).relative_to(root).as_posix()] = what
            again = True
        inner[:] = [] if again else sorted(name for name in inner if not name.startswith("."))
        yield from (
            str(Path(folder, name).relative_to(root)) for name in files if not (again or name.startswith((".", "~$")))
        )


def local_file(name: str, path: Path) -> ListedFile:
    """Return the file at `path` under another `name`. Raises CorpusError."""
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
    from fedgpt2.data.files.hub import Hub, beginning, hub_shards  # imported here, since huggingface_hub takes 0.3 s

    if not (found := _HUB.fullmatch(url)):
        raise UsageError(f"--data.source {config.source}: write hf://datasets/OWNER/NAME[@REVISION][/GLOB]")
    repo, revision, pattern = found[1], unquote(found[2] or config.revision or "main"), (found[3] or "").strip("/")
    folder = not glob.has_magic(pattern) and not PurePosixPath(pattern).suffix[1:2].isalpha()
    shards = hub_shards(Hub(repo, revision), f"{pattern}/**".lstrip("/") if folder else pattern, store)

    by_path = {entry.path: entry for entry in shards.entries}
    sorted_out = Folder()
    if folder:
        sorted_out = folder_of(
            url.rstrip("/"), [*by_path], lambda: beginning(shards, by_path[CARD], CARD_BYTES, store), is_published=True
        )
    entries = [entry for entry in shards.entries if entry.path not in sorted_out.beside]
    if not entries:
        raise CorpusError(f"{url}: has no data files; its conversion may: hf://datasets/{repo}@refs/convert/parquet")
    files = [ListedFile(*entry, partial(shards.read, entry)) for entry in entries]
    beside = [_not_data(path, by_path[path].size, why) for path, why in sorted_out.beside.items()]
    chosen = partial(Shards, shards.name, entries, shards.read)
    name = shards.name
    return Listing(
        name, name, name, files, beside, chosen, remote=True, doubt=sorted_out.doubt, splits=sorted_out.splits
    )


def own_folder(folder: Path) -> str:
    """Return what this program keeps in a folder, such as "a run's directory"; "" for any other folder.

    Such a folder must not become a part of the data set around it. It is known by its content, because a miner does not
    know the validator's `--run.dir`, and earlier runs stay too.
    """
    for mark, what in _MARKS.items():
        if os.path.exists(folder / mark) and (mark != "hotkeys" or _has_keys(folder / mark)):
            return what
    try:
        return _RUN if (folder / "lock").is_file() and not (folder / "lock").stat().st_size else ""
    except OSError:  # the listing reports a folder that cannot be read
        return ""


def _has_keys(folder: Path) -> bool:
    """Whether all files are named as hotkeys are, and none as texts on keyboards might be."""
    try:
        return all(not file.suffix or file.name.endswith("pub.txt") for file in folder.iterdir())
    except OSError:
        return False
