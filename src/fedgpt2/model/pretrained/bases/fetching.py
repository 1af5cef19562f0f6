"""Get the base that another machine offers, as far as this machine's owner has consented.

Gradients reveal much of a model, so it is not enough that the files are here. A validator may use a base only if

- the hub gives it to anybody, without a token,
- the owner has named it in `--base.allow`, or
- this validator has sent it, or is a successor of the one that has.

A refusal is the same whether or not a private base is here, and names no folder: a follower sends it to its leader.
"""

import logging
import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from blake3 import blake3
from msgspec import structs

from fedgpt2.config.model import BaseConsent
from fedgpt2.errors import (
    BaseModelError,
    BaseUnavailableError,
    DiskFullError,
    RunDirectoryError,
    UsageError,
    WrongBaseError,
)
from fedgpt2.model.pretrained.bases import hub_download
from fedgpt2.model.pretrained.bases.origin import holds_base
from fedgpt2.model.pretrained.bases.transfer import PartialBase
from fedgpt2.model.pretrained.config import model_config
from fedgpt2.model.pretrained.download import REPOSITORY
from fedgpt2.model.pretrained.json_files import to_json
from fedgpt2.model.pretrained.weight_files import INDEX
from fedgpt2.model.stored_tensors import StoredTensors
from fedgpt2.protocol.base_model import BaseOffer
from fedgpt2.protocol.public_detail import PublicDetail
from fedgpt2.system.storage.bases import base_folder, find, hashed, remember
from fedgpt2.system.storage.file_systems import existing
from fedgpt2.system.storage.files import disk_errors
from fedgpt2.units import volume

_LOGGER = logging.getLogger(__name__)
_ANYBODY = ""  # in place of a hotkey, which is never empty
_SPARE_BYTES = 500_000_000  # of the disk, which a base must leave free
_MORE_SPACE = "free some space, or set HF_HOME to a larger disk"
_OR_SHARE = "or let the host add --base.share"


def check_consent(consent: BaseConsent) -> None:
    """Raise UsageError for an entry of `--base.allow` that can name no model."""
    for name in consent.allow:
        if not (os.path.isdir(os.path.expanduser(name)) or REPOSITORY.fullmatch(name)):
            raise UsageError(f"--base.allow {name}: no such folder, and no OWNER/NAME of the hub")


def size_limit(consent: BaseConsent, memory: int) -> float:
    """Return the most bytes of a base's files. By default, 16-bit files that fit into `memory` in 4 bits pass."""
    return 1e9 * consent.max_gb or 4 * memory


class BaseFetch:
    """One attempt to get an offered base. Every method blocks, and raises BaseModelError."""

    def __init__(self, offer: BaseOffer, validator: str, consent: BaseConsent, say: Callable[[str], None]) -> None:
        """`validator`: the hotkey that makes the offer. `say` tells the owner what will be downloaded."""
        self._offer = offer
        self._base = offer.base
        self._validator = validator
        self._consent = consent
        self._say = say
        self._folder = base_folder(offer.base.digest)
        # A folder for each sender, or the bytes of one would count for another that only knows the digest.
        self._partial = PartialBase(offer.base, self._folder / f"from-{_file_name(validator)}")

    def begin(self, limit: float, progress: Callable[[float], None]) -> int | None:
        """Take the base from this machine or the hub, and return None; or else the offset for `receive`.

        `limit`: the most bytes of its files. `progress` gets the share of a download, and may raise to end it.
        """
        base = self._base
        if base.length > limit:
            why = f"it has {volume(base.length)}, and the limit is {volume(limit)}: raise --base.max_gb"
            raise BaseModelError(why, public=PublicDetail.BASE_ABOVE_LIMIT)
        with _without_folders():
            if self._is_permitted_here():
                return None
            try:
                self._download(progress)
            except BaseUnavailableError as error:
                if not self._offer.shared:
                    raise BaseUnavailableError(f"{error}; {_OR_SHARE}") from error
                return self._begin_transfer()
        return None

    def receive(self, offset: int, piece: bytes) -> int:
        """Store a piece from the validator, and return the next offset. Also raises ProtocolError."""
        with _without_folders():
            self._partial.write(offset, piece)
            return self._partial.have()

    def finish(self) -> None:
        """Check the files after the last piece, and make them a folder that transformers opens, as peft needs it."""
        folder = self._partial.folder
        with _without_folders(), disk_errors(folder):
            try:
                tensors = self._accept(self._partial.paths, "start this program again to get it anew")
            except WrongBaseError:
                shutil.rmtree(folder, ignore_errors=True)
                raise
            shape = self._offer.model.without_lora()
            stored = structs.replace(shape, vocab_size=tensors.rows(shape.spec().head))
            (folder / "config.json").write_text(to_json(model_config(stored)))
            if len(self._partial.paths) > 1:
                (folder / INDEX).write_text(to_json({"metadata": {}, "weight_map": tensors.weight_map}))
            self._permit([self._validator, *self._offer.successors])

    def _is_permitted_here(self) -> bool:
        digest = self._base.digest
        if any(self._permission(user).exists() for user in (_ANYBODY, self._validator)) and find(digest):
            return True
        return any(holds_base(name, digest) for name in self._consent.allow)

    def _download(self, progress: Callable[[float], None]) -> None:
        base = self._base
        if not base.repository:
            other = ", and nothing in --base.allow has its digest" if self._consent.allow else ""
            raise BaseUnavailableError(f"it is not on the hub{other}: name an exact copy with --base.allow FOLDER")
        # A folder such as models/mine is no consent for a repository of that name.
        repositories = {name.lower() for name in self._consent.allow if not os.path.isdir(name)}
        is_allowed = base.repository.lower() in repositories
        missing = hub_download.missing_bytes(base)
        if missing or not is_allowed:
            hub_download.check(base, with_token=is_allowed)
        if missing:
            _check_space(hub_download.cache_folder(), missing)
            self._say(
                f"downloading the base model {base.repository}, {volume(missing)}, to {hub_download.cache_folder()}"
            )
            progress(1 - missing / base.length)
        paths = hub_download.download(base, with_token=is_allowed, progress=progress)
        self._accept(paths, f"run `hf cache verify {base.repository}` on both machines, and start again")
        if not is_allowed:
            self._permit([_ANYBODY])

    def _begin_transfer(self) -> int:
        have = self._partial.have()
        missing = self._base.length - have
        _check_space(self._folder, missing)
        what = "the rest of the base model" if have else "the base model"
        self._say(f"receiving {what} from the validator, {volume(missing)}, into {self._folder.parent}")
        return have

    def _accept(self, paths: Sequence[Path], advice: str) -> StoredTensors:
        """Add the files to the index. Raises WrongBaseError unless they have the offered digests and tensors."""
        found = [hashed(path) for path in paths]
        for file, offered in zip(found, self._base.files, strict=True):
            if file.digest != offered.digest:
                raise WrongBaseError(f"{offered.name} has another digest than the run's: {advice}")
        try:
            tensors = StoredTensors(paths, self._offer.model.without_lora(), any_vocabulary=True)
        except UsageError as error:
            raise WrongBaseError("its files are not safetensors of the run's model; check the host's copy") from error
        remember(found)
        return tensors

    def _permit(self, users: Iterable[str]) -> None:
        with disk_errors(self._folder):
            for user in users:
                self._permission(user).touch()

    def _permission(self, user: str) -> Path:
        return self._folder / (f"for-{_file_name(user)}" if user else "public")


def _file_name(hotkey: str) -> str:
    """A successor's hotkey may be any text, and some file systems ignore its case."""
    return blake3(hotkey.encode()).hexdigest(16)


def _check_space(folder: Path, needed: int) -> None:
    with disk_errors(folder):
        free = shutil.disk_usage(existing(folder)).free
    if needed + _SPARE_BYTES > free:
        why = f"the disk is too full for its {volume(needed)}: {_MORE_SPACE}"
        raise BaseModelError(why, public=PublicDetail.DISK_FULL)


@contextmanager
def _without_folders() -> Iterator[None]:
    """Replace errors whose texts name folders of this machine."""
    try:
        yield
    except DiskFullError as error:
        raise BaseModelError(f"the disk is full: {_MORE_SPACE}", public=PublicDetail.DISK_FULL) from error
    except (RunDirectoryError, UsageError, OSError) as error:
        _LOGGER.warning("%s", error)
        raise BaseModelError("a folder cannot be used: check HF_HOME and --base.allow") from error
