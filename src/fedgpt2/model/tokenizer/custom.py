"""Any tokeniser other than GPT-2's: a tokenizer.json, the format of Hugging Face's `tokenizers` library."""

from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from threading import Lock

import blake3
import msgspec
import numpy as np

from fedgpt2.errors import TokenizerError
from fedgpt2.model.tokenizer.base import Offsets, Tokenizer, Tokens
from fedgpt2.model.tokenizer.post_processor import begin_of
from fedgpt2.model.tokenizer.process import LIMITS, Limits, TokenizerProcess
from fedgpt2.model.tokenizer.ref import MOST_BYTES, TokenizerRef
from fedgpt2.types import AddedToken

__all__ = ["CustomTokenizer"]


class _File(msgspec.Struct):
    post_processor: object = None


class CustomTokenizer(Tokenizer):
    """Gives the library's tokens, without padding, truncation, dropout and the special tokens of a template."""

    def __init__(self, file: bytes, end_of_text: int | str, limits: Limits = LIMITS, *, apart: bool = False) -> None:
        """Load a tokenizer.json. Raises TokenizerError. Blocking.

        `end_of_text`: an id, or an added token. `apart`: see `TokenizerProcess`.
        """
        if len(file) > MOST_BYTES:
            raise TokenizerError(f"the tokeniser has {len(file):,} bytes; at most {MOST_BYTES:,} are possible")
        self.file = file
        self._limits = limits
        self._is_apart = apart
        self._lock = Lock()
        self._process = TokenizerProcess(file, limits, apart=apart)
        self._pieces = self._process.pieces
        self.added_ids: Mapping[str, int] = self._process.added  # added token -> its id
        if isinstance(end_of_text, str) and end_of_text not in self.added_ids:
            raise TokenizerError(f"the tokeniser has no added token {end_of_text[:40]!r} for the end of a text")
        self.size = len(self._pieces)
        self.size_without_added = max({*range(self.size)}.difference(self.added_ids.values()), default=-1) + 1
        self.end_of_text = self.added_ids[end_of_text] if isinstance(end_of_text, str) else end_of_text
        self._ref = TokenizerRef(blake3.blake3(file).hexdigest(), len(file), self.size, self.end_of_text)

    @classmethod
    def named(cls, ref: TokenizerRef, file: bytes) -> "CustomTokenizer":
        """Load the tokeniser that `ref` names. Raises TokenizerError, also if `file` is another one. Blocking."""
        if (blake3.blake3(file).hexdigest(), len(file)) != (ref.digest, ref.length):
            raise TokenizerError(f"the tokeniser is not the one with the digest {ref.digest[:16]}")
        tokenizer = cls(file, ref.end_of_text)
        if tokenizer.size != ref.size:
            raise TokenizerError(f"the tokeniser has {tokenizer.size:,} tokens, not {ref.size:,}")
        return tokenizer

    @property
    def name(self) -> TokenizerRef:
        """See `Tokenizer`."""
        return self._ref

    @property
    def added(self) -> tuple[AddedToken, ...]:
        """None, since the file has them all."""
        return ()

    @cached_property
    def begin(self) -> int | None:
        """See `Tokenizer`. Since version 5, transformers follows the file alone, and ignores `add_bos_token`."""
        begin = begin_of(msgspec.json.decode(self.file, type=_File).post_processor)
        return begin if begin is not None and begin < self.size else None

    def encode_each(self, texts: Sequence[str]) -> list[Tokens]:
        """See `Tokenizer`."""
        return [self._checked(ids) for ids in self._encode(texts, offsets=False)]

    def encode_with_offsets(self, texts: Sequence[str]) -> list[tuple[Tokens, Offsets]]:
        """See `Tokenizer`."""
        replies = (np.split(words, [len(words) // 3]) for words in self._encode(texts, offsets=True))
        return [(self._checked(ids), offsets.reshape(-1, 2).astype(np.int64)) for ids, offsets in replies]

    def _encode(self, texts: Sequence[str], *, offsets: bool) -> list[Tokens]:
        with self._lock:
            if not self._process.running:
                self._process = TokenizerProcess(self.file, self._limits, apart=self._is_apart)
            encoded = self._process.encode([text.encode(errors="replace") for text in texts], offsets=offsets)
        return [np.frombuffer(words, np.uint32) for words in encoded]

    def _checked(self, ids: Tokens) -> Tokens:
        if ids.max(initial=0) >= self.size:
            raise TokenizerError("the tokeniser gives a token that is not in its vocabulary")
        return ids.astype(self.dtype)

    def decode(self, tokens: Iterable[int]) -> bytes:
        """See `Tokenizer`."""
        return b"".join(self._pieces[token] for token in tokens if token < self.size)

    def for_prompts(self) -> Tokenizer:
        """See `Tokenizer`."""
        return self
