"""A run's tokeniser: GPT-2's, the initial model's, or one that is trained on the run's data. All functions block.

A tokeniser is trained on a sample of the text for training; held-out text is never read. The run stores it, so a
resumed run needs neither that sample nor its initial model.
"""

import logging
from collections.abc import Iterator
from importlib import metadata
from pathlib import Path

from msgspec import UNSET

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.data.disk_cache import Store
from fedgpt2.data.manifest import Manifest
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.permutation import Permutation
from fedgpt2.data.preparation.rendered_text import Rendered
from fedgpt2.data.token_cache import identity
from fedgpt2.errors import RunDirectoryError, TokenizerError
from fedgpt2.model.tokenizer.bpe_training import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer
from fedgpt2.model.tokenizer.gpt2 import GPT2Tokenizer
from fedgpt2.model.tokenizer.interface import END_OF_TEXT, Tokenizer
from fedgpt2.run.run_info import read_info
from fedgpt2.run.settings import begun_run
from fedgpt2.system.storage.files import disk_errors, write_durably

_LOGGER = logging.getLogger(__name__)
_TOKENIZER_FILE = "tokenizer.json"


def run_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser with which the run in `--run.dir` began, or that of a new run. Also raises CorpusError."""
    path = begun_run(config)
    return stored_tokenizer(path, config.model) if path else new_tokenizer(config, source)


def new_tokenizer(config: ValidatorConfig, source: PageSource) -> Tokenizer:
    """Return the tokeniser of a new run on this text. Blocking. Raises as `run_tokenizer` does."""
    if size := config.model.trained_vocabulary:
        return trained_tokenizer(source, size, Store.open(config.data.cache, config.data.cache_gb))
    if config.model.origin:
        from fedgpt2.model.pretrained.initial_model import initial_tokenizer  # imports torch

        return initial_tokenizer(config.model)
    return GPT2Tokenizer(config.model.added_tokens)


def store_tokenizer(path: Path, tokenizer: Tokenizer) -> None:
    """Write a tokeniser other than GPT-2's into a run directory. Raises DiskFullError or RunDirectoryError."""
    if isinstance(tokenizer, CustomTokenizer):
        write_durably(path / _TOKENIZER_FILE, tokenizer.file)


def tokenizer_of(run: Path, manifest: Manifest) -> Tokenizer:
    """Return the tokeniser that the `manifest` of the run in a folder names."""
    return stored_tokenizer(run, Model()) if manifest.own_tokenizer else GPT2Tokenizer(manifest.added_tokens)


def stored_tokenizer(path: Path, model: Model) -> Tokenizer:
    """Return the tokeniser of the run in `path`, whose settings are `model`. Blocking. Raises RunDirectoryError."""
    with disk_errors(path):
        found = read_info(path)
    if found is None or found.tokenizer is UNSET:
        return GPT2Tokenizer(model.added_tokens)
    try:
        return CustomTokenizer.named(found.tokenizer, (path / _TOKENIZER_FILE).read_bytes())
    except (OSError, TokenizerError) as error:
        cause = error.strerror if isinstance(error, OSError) else error
        advice = "restore it from a backup or an export of the run"
        raise RunDirectoryError(f"{path / _TOKENIZER_FILE}: {cause}; {advice}") from error


_KIND = "tokenizers"
_VERSION = 1  # of the sample and the training; it is part of the keys in the cache
_CHARACTERS_PER_TOKEN = 1000  # of the sample, so that the last merges still rest on dozens of occurrences
_LEAST_CHARACTERS = 2_000_000
_MOST_BYTES = 16_000_000  # training on text without spaces, such as Chinese, needs about 130 times its size in memory
_PIECE = 1 << 14  # characters; the time to train on a word grows faster than its length


def trained_tokenizer(source: PageSource, size: int, store: Store) -> CustomTokenizer:
    """Return a byte-level BPE of up to `size` tokens for this text, from `store` if it is there. Raises CorpusError."""
    name = f"{identity(source)[:32]}-{size}-{_VERSION}-{metadata.version('tokenizers')}.json"
    file = store.get(_KIND, name)
    if file is None:
        characters = max(_CHARACTERS_PER_TOKEN * size, _LEAST_CHARACTERS)
        file = train_bpe(list(training_sample(source, characters)), size)
        store.put(_KIND, name, file)
    tokenizer = CustomTokenizer(file, END_OF_TEXT)
    if tokenizer.size < size:
        _LOGGER.warning(
            "the data set gives only %d of %d tokens; --model.vocabulary %d makes a smaller model that learns the same",
            *(tokenizer.size, size, tokenizer.size),
        )
    return tokenizer


def training_sample(source: PageSource, characters: int, most_bytes: int = _MOST_BYTES) -> Iterator[str]:
    """Yield text for training, up to so many characters, and bytes in UTF-8. Raises CorpusError."""
    for piece in _pieces(source):
        taken = piece[:characters]
        most_bytes -= len(taken.encode())
        if most_bytes < 0 or not taken:
            return
        characters -= len(taken)
        yield taken


def _pieces(source: PageSource) -> Iterator[str]:
    """Yield the documents of the pages for training, long ones in pieces; the pages are in a fixed random order."""
    pages = source.pools[Pool.ASSIGN]
    order = Permutation(b"fedgpt2\n1\nvocabulary", pages)
    for place in range(pages):
        for document in source.documents(Pool.ASSIGN, order(place)):
            # the end of each answer is a token already; its letters would waste merges
            for text in document.split(END_OF_TEXT) if isinstance(document, Rendered) else [document]:
                yield from (text[start : start + _PIECE] for start in range(0, len(text), _PIECE))
