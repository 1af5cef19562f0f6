"""Find a model's folder: on this machine, or on the Hugging Face hub."""

import logging
import re
import sys
from collections.abc import Iterable
from contextlib import nullcontext
from pathlib import Path

from fedgpt2.errors import UsageError
from fedgpt2.pretrained import weights
from fedgpt2.pretrained.chat_template import TEMPLATE_FILE
from fedgpt2.pretrained.config import read_config
from fedgpt2.pretrained.tokenizer_files import FILES, FOREIGN
from fedgpt2.settings import path_of

__all__ = ["find_model"]

_LOGGER = logging.getLogger(__name__)
_CONFIGS = ("config.json", "generation_config.json", "adapter_config.json")
_REPOSITORY = re.compile(r"\w[\w.-]{0,95}/[\w.-]{1,96}", re.ASCII)


def find_model(name: str, *, with_weights: bool = True) -> Path:
    """Return the folder `name`; if there is none, download the Hugging Face repository `name` and return its folder.

    `with_weights`: False downloads only configuration and tokeniser.
    Raises UsageError if there is neither a folder nor a repository with this name.
    """
    folder = path_of("the model's name", name)
    if folder.is_dir():
        return folder
    if folder.is_file():
        raise UsageError(f"{name} is a file; name the model's folder, {folder.parent}")
    if not _REPOSITORY.fullmatch(name):
        hint = "; the GPT-2 models are openai-community/gpt2, gpt2-medium etc." if name.startswith("gpt2") else ""
        hint = "; did you mean distilbert/distilgpt2?" if name == "distilgpt2" else hint
        raise UsageError(f"{name}: no such folder, and no OWNER/NAME of the hub{hint}")
    folder = _download(name, [*_CONFIGS, TEMPLATE_FILE, *FILES, *FOREIGN])
    config = read_config(folder)  # refuses another architecture before its weights are fetched
    if not with_weights:
        return folder
    folder = _download(name, [weights.SINGLE, weights.INDEX])
    if not any(folder.glob("*.safetensors*")) and "transformers_weights" not in config:
        raise weights.only_pickles(name, "FOLDER")
    missing = [file for file in weights.weight_files(folder, config) if not (folder / file).is_file()]
    return _download(name, missing) if missing else folder


def _download(name: str, files: Iterable[str]) -> Path:
    """Download those of the files that the repository has, unless they are cached; returns their folder."""
    from httpx2 import HTTPError
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import IncompleteSnapshotError
    from huggingface_hub.utils import disable_progress_bars

    try:
        with nullcontext() if sys.stderr.isatty() else disable_progress_bars():
            return Path(snapshot_download(name, allow_patterns=list(files)))
    except IncompleteSnapshotError as error:
        _LOGGER.warning("%s: the hub cannot be reached; going on with the files in the cache", name)
        return Path(error.snapshot_path)
    except (HTTPError, OSError, ValueError) as error:  # those of huggingface_hub are OSError or ValueError
        raise UsageError(
            f"{name}: no such folder, and the hub does not give it: {str(error).splitlines()[0]}"
        ) from error
