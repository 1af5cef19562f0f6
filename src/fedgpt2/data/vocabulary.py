"""Train a run's tokeniser on a sample of its text for training. Held-out text is never read."""

import logging
from collections.abc import Iterator
from importlib import metadata

from fedgpt2.data.assignment import Permutation
from fedgpt2.data.conversations import Rendered
from fedgpt2.data.page_source import PageSource, Pool
from fedgpt2.data.store import Store
from fedgpt2.data.tokens import identity
from fedgpt2.model.tokenizer.base import END_OF_TEXT
from fedgpt2.model.tokenizer.bpe import train_bpe
from fedgpt2.model.tokenizer.custom import CustomTokenizer

__all__ = ["trained_tokenizer", "training_sample"]

_LOGGER = logging.getLogger(__name__)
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
