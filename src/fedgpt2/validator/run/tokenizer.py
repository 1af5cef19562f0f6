"""The tokeniser of a run: which one it gets, and its file in the run directory."""

from pathlib import Path

from msgspec import UNSET

from fedgpt2.config import Model, ValidatorConfig, path_of
from fedgpt2.data.page_source import PageSource
from fedgpt2.data.store import Store
from fedgpt2.data.vocabulary import trained_tokenizer
from fedgpt2.errors import RunDirectoryError, TokenizerError
from fedgpt2.model.tokenizer.base import Tokenizer
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.reporting.ledger.run_info import read_info
from fedgpt2.system.storage.files import disk_errors, write_durably
from fedgpt2.validator.run.settings import has_checkpoint

__all__ = ["new_tokenizer", "run_tokenizer", "store_tokenizer", "stored_tokenizer"]

_FILE = "tokenizer.json"


def run_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser with which the run in `--run.dir` began, or that of a new run on this text.

    Blocking. Raises RunDirectoryError, CorpusError, or UsageError for the tokeniser of `--model.init`.
    """
    path = path_of("--run.dir", config.run.dir)
    with disk_errors(path):
        begun = has_checkpoint(path)
    return stored_tokenizer(path, config.model) if begun else new_tokenizer(config, source)


def new_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser of a new run on this text. Blocking. Raises as `run_tokenizer` does."""
    if size := config.model.trained_vocabulary:
        return trained_tokenizer(source, size, Store.open(config.data.cache, config.data.cache_gb))
    if config.model.origin:
        from fedgpt2.model.pretrained.folder import (
            initial_tokenizer,
        )  # imports torch, which `fedgpt2 data` seldom needs

        return initial_tokenizer(config.model)
    return GPT2Tokenizer(config.model.added_tokens)


def store_tokenizer(path: Path, tokenizer: Tokenizer) -> None:
    """Write a tokeniser other than GPT-2's into a run directory. Raises DiskFullError or RunDirectoryError."""
    if isinstance(tokenizer, CustomTokenizer):
        write_durably(path / _FILE, tokenizer.file)


def stored_tokenizer(path: Path, model: Model) -> Tokenizer:
    """Return the tokeniser of the run in `path`, whose settings are `model`. Blocking. Raises RunDirectoryError."""
    with disk_errors(path):
        found = read_info(path)
    if found is None or found.tokenizer is UNSET:
        return GPT2Tokenizer(model.added_tokens)
    try:
        return CustomTokenizer.named(found.tokenizer, (path / _FILE).read_bytes())
    except (OSError, TokenizerError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        raise RunDirectoryError(f"{path / _FILE}: {cause}; restore it from a backup or an export of the run") from error
