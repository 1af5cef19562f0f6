"""Download the files of a base at their pinned revision, with or without the token of this machine's owner."""

import errno
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from fedgpt2.errors import (
    BaseModelError,
    BaseUnavailableError,
    UsageError,
    WrongBaseError,
)
from fedgpt2.model.pretrained.config import read_config, stated_shape
from fedgpt2.model.pretrained.download import reporting_to
from fedgpt2.protocol.base_model import BaseRef
from fedgpt2.protocol.public_detail import PublicDetail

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
