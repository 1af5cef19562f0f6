"""GPT-2's tokeniser, a byte-level BPE (byte-pair encoding), built from the included `vocab.bpe` (data/NOTICE.md).

The file lists 50,000 merges in order. A merge joins two tokens to a new one. The vocabulary has first the 256 bytes,
then the results of the merges, then `<|endoftext|>` (A. Radford et al., "Language Models are Unsupervised Multitask
Learners", 2019; github.com/openai/gpt-2). A fine-tuned model may have added tokens after these.
"""

import gzip
import hashlib
import re
import unicodedata
import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from importlib.resources import files
from itertools import chain, pairwise
from typing import NamedTuple

import numpy as np
import tiktoken
from numpy.typing import NDArray

from fedgpt2.errors import CorpusError
from fedgpt2.model.tokenizer.interface import END_OF_TEXT, Offsets, Tokenizer, Tokens
from fedgpt2.model.tokenizer.worker import byte_symbols
from fedgpt2.types import AddedToken

VOCAB_SHA256 = "1ce1664773c50f3e0cc8842619a93edc4624525b728b188a9e0be33b7726adc5"
VOCAB_SIZE = 50257
EOT = 50256
END_TOKEN = AddedToken(EOT, END_OF_TEXT, special=True)
MOST_WITH_ADDED = 1 << 16  # tokens; every miner stores the ids of this tokeniser as uint16
_PATTERN = r"""'(?:[sdmt]|ll|ve|re)| ?\p{L}++| ?\p{N}++| ?[^\s\p{L}\p{N}]++|\s++$|\s+(?!\S)|\s"""
_SPACE = r"[^\S\x1c-\x1f]"  # white space as tiktoken and the `tokenizers` library define it
_LONG_RUN = 100_000  # characters
_SPACES, _LONG_SPACE = re.compile(f"{_SPACE}*"), re.compile(f"{_SPACE}{{{_LONG_RUN},}}")
_WORD_CATEGORIES = ("L", "M", "Nd", "Nl", "Pc")  # of Unicode: letters, marks, digits, and connectors such as _


class _Found(NamedTuple):
    """An added token in a text."""

    id: int
    text: str  # with the white space that the token strips


_Piece = str | _Found  # a string is still to be tokenised


class GPT2Tokenizer(Tokenizer):
    """GPT-2's tokeniser with a model's added tokens, which it finds in a text as the `tokenizers` library does."""

    def __init__(self, added: Iterable[AddedToken] = ()) -> None:
        self._added = tuple(added)
        self.end_of_text = EOT
        self.size_without_added = VOCAB_SIZE
        self.size = max([VOCAB_SIZE, *(token.id + 1 for token in self.added)])
        self._contents = {token.id: token.content.encode() for token in self.added}
        groups = ([token for token in self.added if token.normalized is late] for late in (False, True))
        self._finders = [_Finder(group) for group in groups if group]

    @property
    def name(self) -> str:
        """See `Tokenizer`."""
        return VOCAB_SHA256

    @property
    def added(self) -> tuple[AddedToken, ...]:
        """See `Tokenizer`."""
        return self._added

    def for_prompts(self) -> Tokenizer:
        """See `Tokenizer`."""
        return GPT2Tokenizer((END_TOKEN, *self.added))

    def encode_each(self, texts: Sequence[str]) -> list[Tokens]:
        """See `Tokenizer`. `<|endoftext|>` is ordinary text, unless `END_TOKEN` was added."""
        return [self._encode(text) for text in texts]

    def encode_with_offsets(self, texts: Sequence[str]) -> list[tuple[Tokens, Offsets]]:
        """See `Tokenizer`."""
        return [self._encode_with_offsets(text) for text in texts]

    def _encode(self, text: str) -> Tokens:
        parts = (_merge(piece) if isinstance(piece, str) else [piece.id] for piece in self._pieces(text))
        return np.fromiter(chain.from_iterable(parts), dtype=self.dtype)

    def _encode_with_offsets(self, text: str) -> tuple[Tokens, Offsets]:
        ids: list[int] = []
        added: dict[int, int] = {}  # the place of each added token -> its characters
        for piece in self._pieces(text):
            if isinstance(piece, str):
                ids += _merge(piece)
            else:
                added[len(ids)] = len(piece.text)
                ids.append(piece.id)
        tokens = np.array(ids, dtype=self.dtype)
        begun, continued = _characters()[:, tokens]
        begun[list(added)] = list(added.values())
        stops = np.cumsum(begun)
        return tokens, np.column_stack([stops - begun - continued, stops])

    def _pieces(self, text: str) -> Iterable[_Piece]:
        pieces: Iterable[_Piece] = [text]
        for finder in self._finders:
            pieces = chain.from_iterable(map(finder.split, pieces))
        return pieces

    def decode(self, tokens: Iterable[int]) -> bytes:
        """See `Tokenizer`."""
        known = _token_bytes()
        return b"".join(known[token] if token < VOCAB_SIZE else self._contents.get(token, b"") for token in tokens)


class _Finder:
    """Finds added tokens from left to right; where several begin, the longest."""

    def __init__(self, tokens: Iterable[AddedToken]) -> None:
        self._tokens = {token.content: token for token in tokens}
        self._pattern = re.compile("|".join(map(re.escape, sorted(self._tokens, key=len, reverse=True))))

    def split(self, piece: _Piece) -> Iterator[_Piece]:
        """Yield the added tokens in a text, and the text between them."""
        if isinstance(piece, _Found):
            yield piece
            return
        done = 0
        for found in self._pattern.finditer(piece):
            token, (start, end) = self._tokens[found[0]], found.span()
            if token.single_word and any(map(_in_word, piece[start - 1 : start] + piece[end : end + 1])):
                continue
            if token.lstrip:
                start -= _spaces(piece[done:start][::-1], 0)
            if token.rstrip:
                end = _spaces(piece, end)
            yield piece[done:start]
            yield _Found(token.id, piece[max(start, done) : end])
            done = end
        yield piece[done:]


def _in_word(character: str) -> bool:
    return unicodedata.category(character).startswith(_WORD_CATEGORIES) or character in "\u200c\u200d"  # joiners


def _spaces(text: str, start: int) -> int:
    """Return where the white space that begins at `start` ends."""
    return next(_SPACES.finditer(text, start)).end()


def _merge(text: str) -> Iterable[int]:
    """Tokenise a text with the merges alone.

    tiktoken fails on a million white-space characters that are followed by any other character. So the text is cut
    before the last character of a long run of white space. The tokens stay the same, because none spans the cut.
    """
    if len(text) < _LONG_RUN:  # the search would take half as long as tokenising a short row
        return load().encode_ordinary(text)
    ends = (space.end() for space in _LONG_SPACE.finditer(text))
    cuts = [0, *(end - 1 for end in ends if end < len(text)), len(text)]
    return chain.from_iterable(load().encode_ordinary(text[start:end]) for start, end in pairwise(cuts))


@cache
def _characters() -> NDArray[np.int64]:
    """Return for each id the characters that begin in its token, and 1 if it continues one before them; [2, ids]."""
    following = bytes(range(0x80, 0xC0))  # the bytes of UTF-8 that begin no character
    tokens = [_token_bytes()[token] for token in range(EOT)]
    table = np.zeros((2, MOST_WITH_ADDED), dtype=np.int64)
    table[0, :EOT] = [len(token.translate(None, following)) for token in tokens]
    table[1, :EOT] = [token[0] in following for token in tokens]
    return table


@cache
def _token_bytes() -> dict[int, bytes]:
    """Return the bytes of each id. Unlike building the encoder, this never holds the GIL for long."""
    to_bytes = {ord(symbol): byte for byte, symbol in byte_symbols().items()}
    return {rank: token.translate(to_bytes).encode("latin-1") for token, rank in vocabulary().items()}


@cache
def load() -> tiktoken.Encoding:
    """Return tiktoken's encoder; the first call takes about 0.2 s. Raises CorpusError if `vocab.bpe` is damaged."""
    ranks = {token: rank for rank, token in _token_bytes().items() if rank != EOT}
    return tiktoken.Encoding(
        "gpt2",
        pat_str=_PATTERN,
        mergeable_ranks=ranks,
        special_tokens={END_OF_TEXT: EOT},
        explicit_n_vocab=VOCAB_SIZE,
    )


def merges() -> list[str]:
    """Return the 50,000 merges in order, each as "TOKEN TOKEN". Raises CorpusError if `vocab.bpe` is damaged."""
    return _vocab_bpe().decode("utf-8").split("\n")[1:-1]  # without the version in the first line


def vocabulary() -> dict[str, int]:
    """Return the id of each token, in order of id: the content of OpenAI's encoder.json."""
    pairs = (merge.replace(" ", "") for merge in merges())
    return {token: rank for rank, token in enumerate([*byte_symbols().values(), *pairs, END_OF_TEXT])}


def _vocab_bpe() -> bytes:
    asset = files("fedgpt2.data") / "assets" / "vocab.bpe.gz"
    try:
        raw = gzip.decompress(asset.read_bytes())
    except (OSError, EOFError, zlib.error) as error:
        raise CorpusError(f"{asset}: cannot be read ({error}); install fedgpt2 again") from error
    if hashlib.sha256(raw).hexdigest() != VOCAB_SHA256:
        raise CorpusError(f"{asset}: is damaged; install fedgpt2 again")
    return raw


GPT2_TOKENIZER = GPT2Tokenizer()  # without added tokens
