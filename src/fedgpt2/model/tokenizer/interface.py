"""The interface of a tokeniser."""

import math
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedgpt2.model.tokenizer.ref import TokenizerRef
from fedgpt2.types import AddedToken

Tokens = NDArray[np.unsignedinteger[Any]]  # token ids, of the type `token_dtype`
Offsets = NDArray[np.int64]  # [t, 2]: the characters [start, stop) of each token; several may share one character

END_OF_TEXT = "<|endoftext|>"  # the usual name of the token between documents


def token_dtype(size: int) -> np.dtype[np.unsignedinteger[Any]]:
    """Return the type in which the ids of a vocabulary of `size` tokens are kept, stored and sent."""
    return np.dtype("<u2" if size <= 1 << 16 else "<u4")


class Tokenizer(ABC):
    """Turns text into tokens and back. Immutable and thread-safe."""

    size: int  # every id is below it
    size_without_added: int  # the ids from here on are of added tokens
    end_of_text: int  # id of the token that stands before each document

    @property
    @abstractmethod
    def name(self) -> str | TokenizerRef:
        """What a manifest calls it: the SHA-256 of GPT-2's merges, or the reference to a tokenizer.json."""

    @property
    @abstractmethod
    def added(self) -> tuple[AddedToken, ...]:
        """The tokens that a manifest lists beside `name`."""

    @property
    def begin(self) -> int | None:
        """The BOS token that transformers puts before a text; None if it adds none. `encode` never adds it."""
        return None

    @property
    def dtype(self) -> np.dtype[np.unsignedinteger[Any]]:
        """The type of its tokens."""
        return token_dtype(self.size)

    @abstractmethod
    def encode_each(self, texts: Sequence[str]) -> list[Tokens]:
        """Return the tokens of each text, [t]. Raises TokenizerError."""

    @abstractmethod
    def encode_with_offsets(self, texts: Sequence[str]) -> list[tuple[Tokens, Offsets]]:
        """Return what `encode_each` does, with the place of each token in its text. Raises TokenizerError."""

    @abstractmethod
    def decode(self, tokens: Iterable[int]) -> bytes:
        """Return the UTF-8 of the tokens, which may begin or end inside a character. An unknown id has no bytes."""

    @abstractmethod
    def for_prompts(self) -> "Tokenizer":
        """Return this tokeniser as transformers applies it: the name of the end-of-text token is that token."""

    def encode(self, text: str) -> Tokens:
        """Return the tokens of a text, [t]. Raises TokenizerError."""
        return self.encode_each([text])[0]

    def encode_prompt(self, text: str) -> list[int]:
        """Return the tokens of a text after `begin`, unless the text itself starts with it. Raises TokenizerError."""
        tokens: list[int] = self.encode(text).tolist()
        return tokens if self.begin is None or tokens[:1] == [self.begin] else [self.begin, *tokens]

    def text_bytes(self, tokens: Tokens) -> int:
        """Count the bytes of text for which tokens of any shape stand; the start and end of a text have none."""
        is_text = (tokens != self.end_of_text) & (tokens != self.begin)
        return len(self.decode(tokens[is_text].tolist()))

    def bits_per_byte(self, loss: float, targets: Tokens) -> float:
        """Convert a mean loss on the tokens `targets`, in nats per token, to a unit that suits all tokenisers."""
        return loss * targets.size / math.log(2) / max(1, self.text_bytes(targets))
