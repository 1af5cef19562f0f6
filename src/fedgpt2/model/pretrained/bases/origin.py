"""Where a base comes from, and how its files are downloaded from the hub, or sent in pieces."""

import errno
import os
import re
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

import msgspec

from fedgpt2.errors import (
    BaseModelError,
    BaseUnavailableError,
    ProtocolError,
    Reason,
    SetupError,
    UsageError,
    WrongBaseError,
)
from fedgpt2.model.pretrained.bases.keeping import KEPT, set_aside_as
from fedgpt2.model.pretrained.config import SINGLE, read_config, stated_shape, weight_files
from fedgpt2.model.pretrained.download import reporting_to
from fedgpt2.model.pretrained.json_files import read_json, to_json
from fedgpt2.protocol.news import PIECE_BYTES, BaseFile, BaseRef
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.storage.bases import StoredFile, copies, find, locate, register
from fedgpt2.system.storage.files import disk_errors, moved_to, write_durably

_FILE = "base.json"
# the documented layout of the hub's cache
_CACHED = re.compile(r".*/models--([\w.-]+?)--([\w.-]+)/snapshots/([0-9a-f]{40})/\w[\w.-]*\.safetensors", re.ASCII)


def describe(digest: str) -> BaseRef:
    """Describe a base of this machine for others, without its folder. Blocking. Raises SetupError if it is missing."""
    locate(digest)
    return max(map(_described, copies(digest)), key=lambda base: bool(base.repository))


def _described(copy: Sequence[StoredFile]) -> BaseRef:
    cached = _CACHED.fullmatch(copy[0].path)
    names = [Path(file.path).name for file in copy] if cached else file_names(len(copy))
    files = tuple(
        BaseFile(name=name, length=file.length, digest=file.digest) for name, file in zip(names, copy, strict=True)
    )
    if cached is None:
        return BaseRef(files=files)
    owner, name, revision = cached.groups()
    return BaseRef(files=files, repository=f"{owner}/{name}", revision=revision)


def write_origin(run: Path, base: BaseRef) -> None:
    """Store the description in a run directory. Raises DiskFullError or RunDirectoryError."""
    write_durably(run / _FILE, to_json(msgspec.to_builtins(base)).encode())


def read_origin(run: Path, digest: str) -> BaseRef | None:
    """Return what a run directory says of the base `digest`, if anything. Raises UsageError if that is damaged."""
    base = read_json(run / _FILE, BaseRef)
    return base if base and base.digest == digest else None


def holds_base(name: str, digest: str) -> bool:
    """Whether `name` is the folder of this base, or of a run on it; `storage.bases` then finds the base.

    Blocking. Raises UsageError or RunDirectoryError for a model that cannot be read.
    """
    folder = Path(os.path.expanduser(name))
    if not name or not folder.is_dir():
        return False
    if not any(folder.glob("model*.safetensors")):
        return bool(read_origin(folder, digest) and find(digest))
    return register([folder / file for file in weight_files(folder, read_config(folder))]) == digest


def find_nearby(digest: str, former: str, near: Path) -> Path | None:
    """Return the folder of a base that was in `former`, and was set aside or has moved together with `near`."""
    if not Path(former).name:
        return None
    aside = set_aside_as(Path(former), digest)
    for folder in (aside, *moved_to(str(aside), near), *moved_to(former, near)):
        with suppress(UsageError):  # some other folder of that name
            if any(folder.glob("model*.safetensors")) and holds_base(str(folder), digest):
                return folder
    return None


def restore_base(
    digest: str, run: Path, folders: Iterable[str], progress: Callable[[float], None] | None = None
) -> None:
    """Make sure that this machine has the base of the user's own `run`: look in `folders`, then on the hub.

    Blocking. Raises SetupError if it is nowhere.
    """
    kept = run / KEPT
    is_known = any(Path(copy[0].path).parent == kept.absolute() for copy in copies(digest))
    if is_known or holds_base(str(kept), digest) or find(digest):
        return
    if any(holds_base(name, digest) or find_nearby(digest, name, run) for name in folders):
        return
    why = "is not on this machine, or its files have changed"
    base = read_origin(run, digest)
    if base and base.repository:
        try:
            if register(download(base, with_token=True, progress=progress)) == digest:
                return
        except BaseModelError as error:
            why = f"is not on this machine, and {error}"
    raise SetupError(f"the base model of {run} {why}; give train, validator or export a copy with --base.allow FOLDER")


# --- Download the files of a base at their pinned revision, with or without the token of this machine's owner.

_CONFIG_BYTES = 1 << 20
_REQUEST_SECONDS = 30.0


def cache_folder() -> Path:
    """Return where downloads go."""
    from huggingface_hub import constants

    return Path(constants.HF_HUB_CACHE)


def missing_bytes(base: BaseRef) -> int:
    """Return the size of the files that the cache lacks."""
    from huggingface_hub import try_to_load_from_cache

    cached = partial(try_to_load_from_cache, base.repository, revision=base.revision)
    with _hub_errors(base, with_token=False):
        return sum(file.length for file in base.files if not isinstance(cached(file.name), str))


def check(base: BaseRef, *, with_token: bool) -> None:
    """Ask the hub itself, never the cache, whether it gives out these files, and as a model that can be trained.

    Without the token, success proves that the base is public. Blocking. Raises BaseModelError.
    """
    from huggingface_hub import get_hf_file_metadata, hf_hub_download, hf_hub_url

    token = None if with_token else False  # True would fail where nobody has logged in

    def size_of(name: str) -> int | None:
        url = hf_hub_url(base.repository, name, revision=base.revision)
        return get_hf_file_metadata(url, token=token, timeout=_REQUEST_SECONDS).size

    with _hub_errors(base, with_token=with_token):
        # The size limit was checked against the stated lengths, so these must be true.
        has_lengths = all(size_of(file.name) == file.length for file in base.files)
        if not has_lengths or (size_of("config.json") or 0) > _CONFIG_BYTES:
            raise WrongBaseError(f"the hub has other files for {base.repository} than the run; check the host's copy")
        unshown = reporting_to(lambda _share: None)
        config = hf_hub_download(
            base.repository, "config.json", revision=base.revision, token=token, tqdm_class=unshown
        )
    try:
        folder = Path(config).parent
        stated_shape(folder, read_config(folder))
    except UsageError as error:
        raise WrongBaseError(f"{base.repository} is no model of a supported family; see docs/models.md") from error


def download(base: BaseRef, *, with_token: bool, progress: Callable[[float], None] | None) -> list[Path]:
    """Fetch the files that the cache lacks, and return all. Blocking. Raises BaseModelError.

    `progress` gets the share that is here, 0 to 1; without it, the hub draws its own bars.
    """
    from huggingface_hub import hf_hub_download

    def bar(before: int, length: int) -> type | None:
        if progress is None:
            return None
        return reporting_to(lambda share: progress((before + share * length) / base.length))

    token = None if with_token else False
    paths = []
    done = 0
    with _hub_errors(base, with_token=with_token):
        for file in base.files:
            shown = bar(done, file.length)
            path = hf_hub_download(base.repository, file.name, revision=base.revision, token=token, tqdm_class=shown)
            paths.append(Path(path))
            done += file.length
    return paths


@contextmanager
def _hub_errors(base: BaseRef, *, with_token: bool) -> Iterator[None]:
    """Replace the library's errors, whose texts may name folders and proxies of this machine."""
    from httpx2 import HTTPError
    from huggingface_hub.errors import RepositoryNotFoundError, RevisionNotFoundError

    name = base.repository
    try:
        yield
    except RepositoryNotFoundError as error:  # which includes gated ones
        steps = f"get access at huggingface.co/{name}, run `hf auth login`"
        if with_token:
            raise BaseUnavailableError(f"the hub refuses {name} to this account: {steps}") from error
        raise BaseUnavailableError(f"{name} is gated or private: {steps}, and add --base.allow {name}") from error
    except RevisionNotFoundError as error:
        raise BaseUnavailableError(f"the hub no longer has revision {base.revision[:12]} of {name}") from error
    except (HTTPError, OSError, ValueError, RuntimeError) as error:  # the last one is of Xet transfers
        if getattr(error, "errno", None) in (errno.ENOSPC, errno.EDQUOT) or "No space left" in str(error):
            why = "the disk is full: free some space, or set HF_HOME to a larger disk"
            raise BaseModelError(why, public=PublicDetail.DISK_FULL) from error
        cached = "" if with_token else f", or permit a cached copy with --base.allow {name}"
        raise BaseUnavailableError(
            f"the hub does not give {name} ({type(error).__name__}): check the connection{cached}"
        ) from error


# --- Read and write a shared base in pieces. An offset counts the bytes of all its files in their order.


def file_names(count: int) -> list[str]:
    """Return the names that transformers gives to so many files with weights."""
    if count == 1:
        return [SINGLE]
    return [f"model-{number:05}-of-{count:05}.safetensors" for number in range(1, count + 1)]


def read_piece(base: BaseRef, offset: int) -> bytes:
    """Return the piece at `offset`. Blocking. Raises ProtocolError beyond the end, SetupError if the base is gone."""
    path, start, rest = _place(base, locate(base.digest), offset)
    with disk_errors(path), path.open("rb") as file:
        file.seek(start)
        return file.read(min(rest, PIECE_BYTES))


class PartialBase:
    """A base while it arrives. The sizes of its files are all its state, so it survives a restart of either side."""

    def __init__(self, base: BaseRef, folder: Path) -> None:
        self.folder = folder
        self.paths = [folder / name for name in file_names(len(base.files))]  # never the sender's names
        self._base = base

    def have(self) -> int:
        """Return the offset of the first missing byte. Raises RunDirectoryError."""
        offset = 0
        for path, file in zip(self.paths, self._base.files, strict=True):
            with disk_errors(path):
                size = path.stat().st_size if path.exists() else 0
            if size < file.length:
                return offset + size
            offset += file.length
        return offset

    def write(self, offset: int, piece: bytes) -> None:
        """Store a piece if it is the next one. Raises ProtocolError, DiskFullError or RunDirectoryError."""
        path, start, rest = _place(self._base, self.paths, offset)
        if not 0 < len(piece) <= rest:
            raise ProtocolError(f"a piece of {len(piece)} bytes, where a file lacks {rest}", Reason.WRONG_LENGTH)
        if offset != self.have():
            return
        with disk_errors(path):
            self.folder.mkdir(parents=True, exist_ok=True)
            # Not appended: another miner of this machine may be writing the same piece.
            with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o600), "wb") as file:
                file.seek(start)
                file.write(piece)


def _place(base: BaseRef, paths: Sequence[Path], offset: int) -> tuple[Path, int, int]:
    """Return the file that has the byte `offset`, and its bytes before and from there. Raises ProtocolError."""
    for path, file in zip(paths, base.files, strict=True):
        if offset < file.length:
            return path, offset, file.length - offset
        offset -= file.length
    raise ProtocolError("the offset lies beyond the base model", Reason.WRONG_LENGTH)
