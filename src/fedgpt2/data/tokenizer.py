"""GPT-2's tokeniser, a byte-level BPE (byte-pair encoding), built from the included `vocab.bpe` (licence in NOTICE.md).

The file lists 50,000 merges in order. A merge joins two tokens to a new one. The vocabulary has first the 256 bytes,
then the results of the merges, then `<|endoftext|>` (A. Radford et al., "Language Models are Unsupervised Multitask
Learners", 2019; github.com/openai/gpt-2). A fine-tuned model may have added tokens after these.
"""

import gzip
import hashlib
import re
import unicodedata
import zlib
from collections.abc import Iterable, Iterator
from functools import cache
from importlib.resources import files
from itertools import chain, pairwise

import numpy as np
import tiktoken
from numpy.typing import NDArray

from fedgpt2.errors import CorpusError
from fedgpt2.types import AddedToken

__all__ = [
    "END_OF_TEXT",
    "EOT",
    "MOST_TOKENS",
    "VOCAB_SHA256",
    "VOCAB_SIZE",
    "Tokenizer",
    "load",
    "merges",
    "vocabulary",
]

VOCAB_SHA256 = "1ce1664773c50f3e0cc8842619a93edc4624525b728b188a9e0be33b7726adc5"
VOCAB_SIZE = 50257
EOT = 50256
END_OF_TEXT = AddedToken(EOT, "<|endoftext|>", special=True)
MOST_TOKENS = 1 << 16  # with added tokens; ids are stored as uint16
_PATTERN = r"""'(?:[sdmt]|ll|ve|re)| ?\p{L}++| ?\p{N}++| ?[^\s\p{L}\p{N}]++|\s++$|\s+(?!\S)|\s"""
_PRINTABLE = (*range(33, 127), *range(161, 173), *range(174, 256))
_SPACE = r"[^\S\x1c-\x1f]"  # white space as tiktoken and the `tokenizers` library define it
_SPACES, _LONG_SPACE = re.compile(f"{_SPACE}*"), re.compile(f"{_SPACE}{{100000,}}")
_WORD_CATEGORIES = ("L", "M", "Nd", "Nl", "Pc")  # of Unicode: letters, marks, digits, and connectors such as _

_Piece = str | int  # text that is still to be tokenised, or the id of an added token


class Tokenizer:
    """GPT-2's tokeniser with a model's added tokens, which it finds in a text as the `tokenizers` library does."""

    def __init__(self, added: Iterable[AddedToken] = ()) -> None:
        self.added = tuple(added)
        self.size = max([VOCAB_SIZE, *(token.id + 1 for token in self.added)])  # every id is below it
        self._contents = {token.id: token.content.encode() for token in self.added}
        groups = ([token for token in self.added if token.normalized is late] for late in (False, True))
        self._finders = [_Finder(group) for group in groups if group]

    def encode(self, text: str) -> NDArray[np.uint16]:
        """Return the tokens of a text, [t]. `<|endoftext|>` is ordinary text, unless `END_OF_TEXT` was added."""
        pieces: Iterable[_Piece] = [text]
        for finder in self._finders:
            pieces = chain.from_iterable(map(finder.split, pieces))
        parts = (_merge(piece) if isinstance(piece, str) else [piece] for piece in pieces)
        return np.fromiter(chain.from_iterable(parts), dtype=np.uint16)

    def decode(self, tokens: Iterable[int]) -> bytes:
        """Return the UTF-8 of the tokens, which may begin or end inside a character. An unknown id has no bytes."""
        known = load().decode_single_token_bytes
        return b"".join(known(token) if token < VOCAB_SIZE else self._contents.get(token, b"") for token in tokens)


class _Finder:
    """Finds added tokens from left to right; where several begin, the longest."""

    def __init__(self, tokens: Iterable[AddedToken]) -> None:
        self._tokens = {token.content: token for token in tokens}
        self._pattern = re.compile("|".join(map(re.escape, sorted(self._tokens, key=len, reverse=True))))

    def split(self, piece: _Piece) -> Iterator[_Piece]:
        """Yield the ids of the added tokens in a text, and the text between them."""
        if isinstance(piece, int):
            yield piece
            return
        done = 0
        for found in self._pattern.finditer(piece):
            token, (start, end) = self._tokens[found[0]], found.span()
            if token.single_word and any(map(_in_word, piece[start - 1 : start] + piece[end : end + 1])):
                continue
            before = piece[done:start]
            yield before[: len(before) - _spaces(before[::-1], 0)] if token.lstrip else before
            yield token.id
            done = _spaces(piece, end) if token.rstrip else end
        yield piece[done:]


def _in_word(character: str) -> bool:
    return unicodedata.category(character).startswith(_WORD_CATEGORIES) or character in "\u200c\u200d"  # joiners


def _spaces(text: str, start: int) -> int:
    """Return where the white space that begins at `start` ends."""
    return next(_SPACES.finditer(text, start)).end()


def _merge(text: str) -> Iterator[int]:
    """Tokenise a text with the merges alone.

    tiktoken fails on a million white-space characters that are followed by any other character. So the text is cut
    before the last character of a long run of white space. The tokens stay the same, because none spans the cut.
    """
    ends = (space.end() for space in _LONG_SPACE.finditer(text))
    cuts = [0, *(end - 1 for end in ends if end < len(text)), len(text)]
    return chain.from_iterable(load().encode_ordinary(text[start:end]) for start, end in pairwise(cuts))


@cache
def load() -> tiktoken.Encoding:
    """Return tiktoken's encoder; the first call takes about 0.2 s. Raises CorpusError if `vocab.bpe` is damaged."""
    to_bytes = {ord(symbol): byte for byte, symbol in _byte_symbols().items()}
    ranks = {token.translate(to_bytes).encode("latin-1"): rank for token, rank in vocabulary().items() if rank != EOT}
    return tiktoken.Encoding(
        "gpt2",
        pat_str=_PATTERN,
        mergeable_ranks=ranks,
        special_tokens={END_OF_TEXT.content: EOT},
        explicit_n_vocab=VOCAB_SIZE,
    )


def merges() -> list[str]:
    """Return the 50,000 merges in order, each as "TOKEN TOKEN". Raises CorpusError if `vocab.bpe` is damaged."""
    return _vocab_bpe().decode("utf-8").split("\n")[1:-1]  # without the version in the first line


def vocabulary() -> dict[str, int]:
    """Return the id of each token, in order of id: the content of OpenAI's encoder.json."""
    pairs = (merge.replace(" ", "") for merge in merges())
    return {token: rank for rank, token in enumerate([*_byte_symbols().values(), *pairs, END_OF_TEXT.content])}


def _vocab_bpe() -> bytes:
    asset = files("fedgpt2.data") / "assets" / "vocab.bpe.gz"
    try:
        raw = gzip.decompress(asset.read_bytes())
    except (OSError, EOFError, zlib.error) as error:
        raise CorpusError(f"{asset}: cannot be read ({error}); install fedgpt2 again") from error
    if hashlib.sha256(raw).hexdigest() != VOCAB_SHA256:
        raise CorpusError(f"{asset}: is damaged; install fedgpt2 again")
    return raw


def _byte_symbols() -> dict[int, str]:
    """Map each byte to its character in `vocab.bpe`: itself if printable, else the next unused one from U+0100."""
    others = sorted(set(range(256)) - set(_PRINTABLE))
    return {byte: chr(byte) for byte in _PRINTABLE} | {byte: chr(256 + i) for i, byte in enumerate(others)}
