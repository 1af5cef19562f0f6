"""Record where a run's base comes from, and find it again by that record."""

import os
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from fedgpt2.errors import (
    BaseModelError,
    SetupError,
    UsageError,
)
from fedgpt2.model.pretrained.bases.hub_download import download
from fedgpt2.model.pretrained.bases.safekeeping import KEPT, set_aside_as
from fedgpt2.model.pretrained.bases.transfer import file_names
from fedgpt2.model.pretrained.config import read_config
from fedgpt2.model.pretrained.json_files import read_json, to_json
from fedgpt2.model.pretrained.weight_files import weight_files
from fedgpt2.protocol.base_model import BaseFile, BaseRef
from fedgpt2.system.storage.bases import StoredFile, copies, find, locate, register
from fedgpt2.system.storage.files import write_durably
from fedgpt2.system.storage.moved_paths import moved_to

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
