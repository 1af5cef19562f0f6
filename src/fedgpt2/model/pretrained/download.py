"""Find a model's folder: on this machine, or on the Hugging Face hub."""

import logging
import os
import re
import shutil
import sys
import threading
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

from fedgpt2.errors import UsageError
from fedgpt2.model.pretrained import weight_files
from fedgpt2.model.pretrained.adapter_config import ADAPTER_CONFIG, ADAPTER_WEIGHTS, is_adapter
from fedgpt2.model.pretrained.chat_template import TEMPLATE_FILES
from fedgpt2.model.pretrained.config import read_config
from fedgpt2.model.pretrained.extras import PROCESSOR_FILES, SYSTEM_FILE, VARIABLES_FILE
from fedgpt2.model.pretrained.json_files import read_json
from fedgpt2.model.pretrained.tokenizer_files import FILES, FOREIGN
from fedgpt2.setting_fields import path_of
from fedgpt2.units import volume

_LOGGER = logging.getLogger(__name__)
_CONFIGS = ("config.json", "generation_config.json", ADAPTER_CONFIG, SYSTEM_FILE, VARIABLES_FILE, *PROCESSOR_FILES)
REPOSITORY = re.compile(r"\w[\w.-]{0,95}/[\w.-]{1,96}", re.ASCII)


def find_model(
    name: str,
    *,
    with_weights: bool = True,
    progress: Callable[[float], None] | None = None,
    revision: str | None = None,
) -> Path:
    """Return the folder `name`; if there is none, download the Hugging Face repository `name` and return its folder.

    `with_weights`: False downloads only configuration and tokeniser. Of an adapter, the base is not fetched.
    `progress` gets the share of the weights that has arrived, 0 to 1, from the hub's threads. Without it, the hub draws
    its own bars if stderr is a terminal.
    Raises UsageError if there is neither a folder nor a repository with this name.
    """
    folder = path_of("the model's name", name)
    if folder.is_dir():
        return folder
    if folder.is_file():
        raise UsageError(f"{name} is a file; name the model's folder, {folder.parent}")
    if not REPOSITORY.fullmatch(name):
        hint = "; the GPT-2 models are openai-community/gpt2, gpt2-medium etc." if name.startswith("gpt2") else ""
        hint = "; did you mean distilbert/distilgpt2?" if name == "distilgpt2" else hint
        raise UsageError(f"{name}: no such folder, and no OWNER/NAME of the hub{hint}")
    folder = _download(name, [*_CONFIGS, *TEMPLATE_FILES, *FILES, *FOREIGN], _unshown, revision)
    if (folder / ADAPTER_CONFIG).is_file() and not _has_whole_model(name, folder):
        return _download(name, [ADAPTER_WEIGHTS], progress or _unshown, revision)  # they may change the base's sizes
    config = read_config(folder)  # refuses another architecture before its weights are fetched
    may_be_untied = config["model_type"] == "gpt2" and not config.get("tie_word_embeddings", True)
    if not (with_weights or may_be_untied):
        return folder
    if progress is None and not sys.stderr.isatty():
        progress = _unshown
    # the hub would draw its bars for cached files, too
    is_cached = any((folder / file).is_file() for file in (weight_files.SINGLE, weight_files.INDEX))
    folder = _download(
        name, [weight_files.SINGLE, weight_files.INDEX], progress or (_unshown if is_cached else None), revision
    )
    if not any(folder.glob("*.safetensors*")) and "transformers_weights" not in config:
        raise weight_files.only_pickles(name, "FOLDER")
    missing = [file for file in weight_files.weight_files(folder, config) if not (folder / file).is_file()]
    if not missing:
        return folder
    _check_space(name, folder)
    return _download(name, missing, progress, revision)


def _check_space(name: str, folder: Path) -> None:
    """Raise UsageError if the disk lacks room for the missing shards of the snapshot in `folder`."""
    match read_json(folder / weight_files.INDEX, dict[str, Any]):
        case {"metadata": {"total_size": int(total)}}:
            needed = total - sum(file.stat().st_size for file in folder.glob("*.safetensors"))
            free = shutil.disk_usage(folder).free
            if needed > free:
                raise UsageError(
                    f"{name} needs {volume(needed)} of disk, {volume(free)} are free: free some space, or set HF_HOME "
                    "to a larger disk"
                )


def _has_whole_model(name: str, folder: Path) -> bool:
    """Whether a repository with an adapter also has merged weights. `folder`: its snapshot in the cache."""
    from httpx2 import HTTPError
    from huggingface_hub import HfApi

    if is_adapter(folder):
        return False
    try:
        return bool({weight_files.SINGLE, weight_files.INDEX} & {*HfApi().list_repo_files(name, revision=folder.name)})
    except (HTTPError, OSError):  # the cache has no adapter either, and the download reports the cause
        return True


def local_model(name: str) -> Path | None:
    """Return the folder that `find_model` has found for `name`, if it is still on this machine."""
    if os.path.isdir(name):
        return Path(name)
    if not REPOSITORY.fullmatch(name):
        return None
    from huggingface_hub import try_to_load_from_cache

    cached = try_to_load_from_cache(name, "config.json")
    return Path(cached).parent if isinstance(cached, str) else None


def _unshown(_share: float) -> None:
    """Ignore the progress of a download."""


def reporting_to(progress: Callable[[float], None]) -> type:
    """Return a `tqdm_class` for one download, which calls `progress` and draws nothing."""
    from huggingface_hub.utils import tqdm

    # The hub counts the bytes received and the bytes written. The first lags if chunks are cached, and the second on a
    # slow connection, so the one that is ahead counts.
    counters: list[tqdm] = []
    lock = threading.Lock()

    class Counter(tqdm):
        def __init__(self, **options: Any) -> None:  # noqa: ANN401  (those of tqdm)
            super().__init__(**options | {"disable": True})  # type: ignore[no-untyped-call]
            if options.get("unit") == "B":
                counters.append(self)

        def update(self, n: float | None = 1) -> None:
            with lock:
                self.n += n or 0
                if shares := [counter.n / counter.total for counter in counters if counter.total]:
                    progress(min(1.0, max(shares)))

    return Counter


def _download(name: str, files: Iterable[str], progress: Callable[[float], None] | None, revision: str | None) -> Path:
    """Download those of the files that the repository has, unless they are cached; returns their folder."""
    from httpx2 import HTTPError
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import GatedRepoError, IncompleteSnapshotError, RepositoryNotFoundError

    bars = reporting_to(progress) if progress else None
    try:
        return Path(snapshot_download(name, revision=revision, allow_patterns=list(files), tqdm_class=bars))
    except IncompleteSnapshotError as error:
        _LOGGER.warning("%s: the hub cannot be reached; going on with the files in the cache", name)
        return Path(error.snapshot_path)
    except GatedRepoError as error:
        raise UsageError(f"{name} is gated: get access at huggingface.co/{name}, and run `hf auth login`") from error
    except RepositoryNotFoundError as error:
        advice = "check the name, or run `hf auth login` if it is private"
        raise UsageError(f"{name}: no such folder, and the hub does not give it: {advice}") from error
    except (HTTPError, OSError, ValueError, RuntimeError) as error:  # the last one is of Xet transfers
        raise UsageError(
            f"{name}: no such folder, and the hub does not give it: {str(error).splitlines()[0]}"
        ) from error
