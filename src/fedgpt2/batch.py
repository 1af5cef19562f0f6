"""A batch of training sequences: tokens, loss mask and document boundaries. No torch, no I/O.

A sequence has l = t + 1 tokens; a model reads the first t and predicts the last t. Plain text needs only the tokens.
Conversations are packed side by side, and the rest of the sequence is padding:

    tokens   Q  Q  A  A  end  Q  A  end  pad  pad
    learnt   .  .  x  x  x    .  x  x    .    .
    starts   x  .  .  .  .    x  .  .    x    .
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
from numpy.typing import NDArray

__all__ = ["MARKED", "Batch"]

MARKED = np.dtype("<u4")  # of a token with its two marks, as it is stored and sent
_LEARNT = np.uint32(1 << 31)
_START = np.uint32(1 << 30)


@dataclass(frozen=True, eq=False)
class Batch:
    """n sequences of l tokens. `learnt` and `starts` are both None for plain text, and both arrays otherwise."""

    tokens: NDArray[np.integer[Any]]  # ids, [n, l]
    learnt: NDArray[np.bool_] | None = None  # [n, l]: whether the token counts in the loss; never a document's first
    starts: NDArray[np.bool_] | None = None  # [n, l]: whether it has position 0, and attention stops before it

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.tokens)

    def __getitem__(self, rows: slice | Sequence[int] | NDArray[np.integer[Any]]) -> "Batch":
        """Return some of the sequences."""
        index = rows if isinstance(rows, slice) else np.asarray(rows, dtype=np.int64)
        if self.learnt is None or self.starts is None:
            return Batch(self.tokens[index])
        return Batch(self.tokens[index], self.learnt[index], self.starts[index])

    @property
    def seq_len(self) -> int:
        """The number t of tokens that a model reads of each sequence."""
        return int(self.tokens.shape[1]) - 1

    @property
    def n_tokens(self) -> int:
        """The number of tokens computed, by which work is paid and schedules advance."""
        return len(self) * self.seq_len

    @property
    def n_targets(self) -> int:
        """The number of tokens over which the loss is averaged."""
        return self.n_tokens if self.learnt is None else int(self.learnt[:, 1:].sum())

    def marked(self) -> NDArray[np.uint32]:
        """Return the tokens, [n, l], with `learnt` in bit 31 and `starts` in bit 30."""
        words = self.tokens.astype(np.uint32)
        if self.learnt is None or self.starts is None:
            words[:, 0] |= _START
            words[:, 1:] |= _LEARNT
        else:
            words[self.starts] |= _START
            words[self.learnt] |= _LEARNT
        return words

    @classmethod
    def from_marked(cls, words: NDArray[np.unsignedinteger[Any]]) -> "Batch":
        """Undo `marked`."""
        return cls(words & (_START - 1), (words & _LEARNT) != 0, (words & _START) != 0)

    @classmethod
    def join(cls, batches: "Sequence[Batch]") -> "Batch":
        """Return the sequences of one or more batches, in order."""
        if all(batch.learnt is None for batch in batches):
            return cls(np.concatenate([batch.tokens for batch in batches]))
        return cls.from_marked(np.concatenate([batch.marked() for batch in batches]))
