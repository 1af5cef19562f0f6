"""The config.json of a run, with its identity and settings. Miners may get it, so it holds no text of the data.

To check the rounds, one needs the digests of the manifests, which describe the text, and the evaluation keys, with
which the held-out windows were drawn. Until the run is over, the file has only the hash of the current key, because
miners must not know these windows in advance.
"""

from collections.abc import Mapping
from functools import cache
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.system.storage.files import write_durably
from fedgpt2.types import Digest, ModelShape
from fedgpt2.version import __version__

_PACKAGES = ("torch", "numpy", "tiktoken", "aiohttp", "bittensor", "msgspec", "blake3")
_FLAGS = {"preset": "model.preset", "seed": "run.seed", "state_codec": "codec.state", "optimizer": "optimizer.name"}
_OF_ALL_SITES = ("sites", "seq_len", "loss")  # the other `--data` settings describe the host's files, or have no effect


class Identity(Struct, frozen=True, rename=_FLAGS):
    """The settings that must stay the same when a run is resumed."""

    preset: str
    seed: int
    state_codec: str
    optimizer: str
    text: str = ""  # `Manifest.text_digest`
    init: str | None = None  # the published model with which the run began; "": random weights; None: not known
    init_digest: str | UnsetType = UNSET  # of that model's files, if it was a folder

    def difference(self, other: "Identity") -> str | None:
        """Describe how `other` differs, for an error message; None if it does not."""
        for name, flag in _FLAGS.items():
            if getattr(self, name) != getattr(other, name):
                return f"with --{flag} {getattr(self, name)}, not {getattr(other, name)}"
        if other.init and not self._began_with(other):  # a resumed run need not name it again
            return f"that began with {self.init or 'random weights'}, not with --model.init {other.init}"
        return "with another data set or other --data settings" if self.text != other.text else None

    def _began_with(self, other: "Identity") -> bool:
        """Whether `other` names the same initial model, which may have moved."""
        if self.init is None or self.init == other.init:
            return True
        if self.init_digest and self.init_digest == other.init_digest:
            return True
        # Without a digest, the name decides. So it does for the export of a run, which changes when that goes on.
        former = Path(self.init)
        has_same_name = former.is_absolute() and former.name == Path(other.init or "").name
        if former.name == "export":
            return has_same_name and former.parent.name == Path(other.init or "").parent.name
        return has_same_name and not self.init_digest


class UsedKey(Struct, frozen=True):
    """An earlier evaluation key, which selected held-out text, and the last round that used it."""

    sha256: str
    key: str | None  # hex; None if it was lost before it was published
    last_round: int


class UsedManifest(Struct, frozen=True):
    """An earlier manifest (text description) and its last round. A run's manifests differ only in these numbers."""

    digest: Digest
    max_slots: int
    last_round: int
    max_pages: int = 0  # 0: the same as in the next manifest
    span: int = 0  # 0: the same


class RunInfo(Struct, frozen=True, kw_only=True):
    """The content of config.json."""

    format: str = ""  # of the run directory, see `ledger.tables`; empty until `run.migration` has set it
    run_id: str
    identity: Identity
    seed: int
    manifest_digest: Digest
    max_slots: int = 0  # these three are from the manifest
    max_pages: int = 0
    span: int = 0
    evaluation_key_sha256: str
    settings: dict[str, object]
    model: ModelShape
    versions: dict[str, str]
    earlier_keys: tuple[UsedKey, ...] = ()
    earlier_manifests: tuple[UsedManifest, ...] = ()
    tokenizer: TokenizerRef | UnsetType = UNSET  # of tokenizer.json; UNSET: the tokeniser is GPT-2's
    evaluation_key: str | UnsetType = UNSET  # hex; published when the run is over
    direct: bool | UnsetType = UNSET  # true if `train` takes direct rounds while it works alone
    called_from: str | UnsetType = UNSET  # the folder at which relative paths of data start, relative to the run's
    reading_unconfirmed: bool = False  # whether the data may have been read by other rules than today's so far

    @property
    def finished(self) -> bool:
        """Whether the run is over and its evaluation key published. If the run is continued, it needs a new key."""
        return self.evaluation_key is not UNSET

    def keys_before(self, sha256: str, last_round: int) -> tuple[UsedKey, ...]:
        """Return the earlier keys of a run that continues after `last_round` with the key whose hash is `sha256`."""
        if sha256 == self.evaluation_key_sha256:
            return self.earlier_keys
        key = None if self.evaluation_key is UNSET else self.evaluation_key
        return (*self.earlier_keys, UsedKey(self.evaluation_key_sha256, key, last_round))

    def manifests_before(self, digest: Digest, last_round: int) -> tuple[UsedManifest, ...]:
        """Return the earlier manifests of a run that continues after `last_round` with the manifest `digest`."""
        if digest == self.manifest_digest:
            return self.earlier_manifests
        used = UsedManifest(self.manifest_digest, self.max_slots, last_round, self.max_pages, self.span)
        return (*self.earlier_manifests, used)


def count_sites(settings: Mapping[str, Any]) -> int:
    """Return the `--data.sites` in a run's stored `settings`; 0 for a run without sites."""
    return int(settings.get("data", {}).get("sites", 0))


def without_site_data(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return a run's stored `settings` as other machines may see them; with sites, they say nothing of any file."""
    if not count_sites(settings):
        return dict(settings)
    return {**settings, "data": {name: value for name, value in settings["data"].items() if name in _OF_ALL_SITES}}


@cache
def _installed_version(package: str) -> str:
    """Read once: an update on disk does not change the code that this process runs."""
    return metadata.version(package)


def package_versions() -> dict[str, str]:
    """Return the versions of this package and of the packages that results depend on."""
    return {"fedgpt2": __version__, **{name: _installed_version(name) for name in _PACKAGES}}


def read_info(folder: Path) -> RunInfo | None:
    """Read config.json in `folder`; None if there is none. Raises RunDirectoryError if it is damaged."""
    file = folder / "config.json"
    try:
        return msgspec.json.decode(file.read_bytes(), type=RunInfo)
    except FileNotFoundError:
        return None
    except (msgspec.DecodeError, UnicodeError) as error:
        raise RunDirectoryError(f"{file} is damaged: {error}") from error


def write_info(folder: Path, info: RunInfo) -> None:
    """Write config.json, its fields sorted by name. Raises DiskFullError or RunDirectoryError."""
    text = msgspec.json.format(msgspec.json.encode(msgspec.to_builtins(info), order="sorted"), indent=2)
    write_durably(folder / "config.json", text + b"\n")
