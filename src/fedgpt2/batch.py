"""A batch of training sequences: tokens, loss mask and document boundaries. No torch, no I/O.

A sequence has l = t + 1 tokens; a model reads the first t and predicts the last t. Plain text needs only the tokens.
Conversations are packed side by side, and the rest of the sequence is padding:

    tokens   Q  Q  A  A  end  Q  A  end  pad  pad
    learnt   .  .  x  x  x    .  x  x    .    .
    starts   x  .  .  .  .    x  .  .    x    .

A conversation that is much longer than the others is a *long sequence*, which counts as one of the usual length. A
batch is as wide as its longest sequence, and its other ones end with more padding.
"""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import pairwise
from typing import Any, TypeVar

import numpy as np
from numpy.typing import NDArray

__all__ = ["MARKED", "Batch", "BatchLike", "mean_over_targets", "sequence_bounds", "takes_batch"]

MARKED = np.dtype("<u4")  # of a token with its two marks, as it is stored and sent
_LEARNT = np.uint32(1 << 31)
_START = np.uint32(1 << 30)

_Function = TypeVar("_Function", bound=Callable[..., object])


@dataclass(frozen=True, eq=False)
class Batch:
    """n sequences of l tokens. `learnt` and `starts` are both None for plain text, and both arrays otherwise."""

    tokens: NDArray[Any]  # ids of any integer type, [n, l]
    learnt: NDArray[np.bool_] | None = None  # [n, l]: whether the token counts in the loss; never a document's first
    starts: NDArray[np.bool_] | None = None  # [n, l]: whether it has position 0, and attention stops before it
    usual: int = 0  # the usual t, if the batch has long sequences; else 0

    @classmethod
    def of(cls, batch: "BatchLike") -> "Batch":
        """Return `batch`; an array of token ids, [n, l], is taken for plain text."""
        return batch if isinstance(batch, Batch) else cls(batch)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.tokens)

    def __getitem__(self, rows: slice | Sequence[int] | NDArray[np.integer[Any]]) -> "Batch":
        """Return some of the sequences, without the padding that the long ones among the others have caused."""
        index = rows if isinstance(rows, slice) else np.asarray(rows, dtype=np.int64)
        if self.learnt is None or self.starts is None:
            return Batch(self.tokens[index])
        some = Batch(self.tokens[index], self.learnt[index], self.starts[index])
        return some.with_usual(self.usual) if self.usual else some

    @property
    def seq_len(self) -> int:
        """The number t of tokens that a model reads of the longest sequence. It decides on the memory."""
        return int(self.tokens.shape[1]) - 1

    @property
    def usual_len(self) -> int:
        """The number of tokens for which each sequence counts: `seq_len`, unless there are long sequences."""
        return self.usual or self.seq_len

    @property
    def lengths(self) -> NDArray[np.int64]:
        """The tokens that a model must read of each sequence, [n]: `usual_len`, or a long one's to its last target."""
        lengths = np.full(len(self), self.usual_len, np.int64)
        if self.usual:
            rows, columns = np.nonzero(self.loss_mask[:, self.usual :])
            np.maximum.at(lengths, rows, self.usual + columns + 1)
        return lengths

    @property
    def n_tokens(self) -> int:
        """The tokens by which work is paid and schedules advance: `usual_len` for each sequence."""
        return len(self) * self.usual_len

    @property
    def n_targets(self) -> int:
        """The number of tokens over which the loss is averaged."""
        return self.n_tokens if self.learnt is None else int(self.learnt[:, 1:].sum())

    @property
    def n_answers(self) -> int:
        """The number of unbroken stretches of targets: the assistant's turns, or the sequences of plain text."""
        return int(np.count_nonzero(np.diff(self.loss_mask.astype(np.int8), prepend=0) > 0))

    @property
    def weight(self) -> float:
        """The targets, counted in sequences of plain text. Mean gradients are added up in this proportion."""
        return self.n_targets / self.usual_len

    @property
    def is_masked(self) -> bool:
        """Whether it has a loss mask and document boundaries."""
        return self.learnt is not None

    @property
    def loss_mask(self) -> NDArray[np.bool_]:
        """Which of the predictions of `tokens[:, 1:]` count, [n, t]."""
        return np.ones((len(self), self.seq_len), np.bool_) if self.learnt is None else self.learnt[:, 1:]

    @property
    def targets(self) -> NDArray[Any]:
        """The ids of the tokens that count, [n_targets]."""
        return self.tokens[:, 1:][self.loss_mask]

    @property
    def positions(self) -> NDArray[np.int64]:
        """The position of each of `tokens[:, :-1]` in its document, [n, t]. It attends to so many earlier tokens."""
        columns = np.tile(np.arange(self.seq_len, dtype=np.int64), (len(self), 1))
        if self.starts is not None:
            columns -= np.maximum.accumulate(columns * self.starts[:, :-1], axis=1)
        return columns

    def split(self, sections: int | Sequence[int]) -> "list[Batch]":
        """Divide the sequences as `numpy.array_split` does: into so many parts, or before these rows."""
        return [self[rows] for rows in np.array_split(np.arange(len(self)), sections)]

    def prefix(self, seq_len: int) -> "Batch":
        """Return the beginning of each sequence, of which a model reads at most `seq_len` tokens."""
        kept = np.s_[:, : seq_len + 1]
        if self.learnt is None or self.starts is None:
            return Batch(self.tokens[kept])
        return Batch(self.tokens[kept], self.learnt[kept], self.starts[kept], self.usual if seq_len > self.usual else 0)

    def with_usual(self, usual: int) -> "Batch":
        """Return the batch in which the sequences with a target beyond `usual` tokens are long ones. It needs masks."""
        if usual >= self.seq_len:
            return self
        uneven = replace(self, usual=usual)
        return uneven.prefix(int(uneven.lengths.max(initial=usual)))

    def prefix_with(self, targets: int) -> "Batch":
        """Return the shortest `prefix` that has so many targets; the whole batch if that has fewer."""
        return self.prefix(int(np.searchsorted(self.loss_mask.sum(0).cumsum(), targets)) + 1)

    def tobytes(self) -> bytes:
        """Return bytes that tell batches of one shape apart."""
        return (self.marked() if self.is_masked else self.tokens).tobytes()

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
    def from_marked(cls, words: NDArray[np.unsignedinteger[Any]], usual: int = 0) -> "Batch":
        """Undo `marked`."""
        return cls(words & (_START - 1), (words & _LEARNT) != 0, (words & _START) != 0, usual)

    @classmethod
    def from_rows(cls, rows: NDArray[np.unsignedinteger[Any]]) -> "Batch":
        """Return the sequences in `marked` rows of the usual length, [m, l]; see `sequence_bounds`."""
        bounds = sequence_bounds(rows)
        if len(bounds) > len(rows):
            return cls.from_marked(rows)
        sequences = [rows[first:end].reshape(1, -1) for first, end in pairwise(bounds)]
        return cls.from_marked(_stacked(sequences)).with_usual(rows.shape[1] - 1)

    @classmethod
    def join(cls, batches: "Sequence[Batch]") -> "Batch":
        """Return the sequences of one or more batches, in order."""
        if all(batch.learnt is None for batch in batches):
            return cls(np.concatenate([batch.tokens for batch in batches]))
        usual = min((batch.usual for batch in batches if batch.usual), default=0)
        words = [batch.marked() for batch in batches]
        return cls.from_marked(_stacked(words) if usual else np.concatenate(words), usual)


def sequence_bounds(rows: NDArray[np.unsignedinteger[Any]]) -> list[int]:
    """Return the first of the `Batch.marked` rows, [m, l], of each sequence, and then m.

    A long sequence is stored in several rows, of which only the first begins with the start of a document.
    """
    begins = (rows[:, 0] & _START) != 0
    begins[:1] = True
    return [*np.flatnonzero(begins).tolist(), len(rows)]


def _stacked(parts: Sequence[NDArray[np.unsignedinteger[Any]]]) -> NDArray[np.uint32]:
    """Stack marked sequences of any lengths. The rest of a shorter one is a document of token 0 that is not learnt."""
    words = np.zeros((sum(map(len, parts)), max(part.shape[1] for part in parts)), np.uint32)
    first = 0
    for part in parts:
        count, length = part.shape
        words[first : first + count, :length] = part
        words[first : first + count, length : length + 1] = _START
        first += count
    return words


BatchLike = Batch | NDArray[np.integer[Any]]  # see `Batch.of`


def mean_over_targets(losses: Iterable[tuple[float, int]]) -> float:
    """Join the mean losses of several batches, each given with its number of targets; 0 if there is no target."""
    pairs = list(losses)
    return sum(loss * targets for loss, targets in pairs) / max(1, sum(targets for _, targets in pairs))


def takes_batch(function: _Function) -> _Function:
    """Declare that a gradient plugin or strategy takes a `Batch`, and obeys its loss mask and document boundaries.

        @takes_batch
        def gradient(weights, batch, shape): ...

    Without this it gets an array of token ids, and its miner cannot take part in a run with masks.
    """
    function.takes_masks = True  # type: ignore[attr-defined]
    return function
