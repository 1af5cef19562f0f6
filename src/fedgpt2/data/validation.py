"""Choose the sequences of the validation loss among the held-out ones. No I/O."""

from collections.abc import Iterable

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch
from fedgpt2.model.tokenizer.interface import Tokens

WHOLE_SET = 64  # sequences of a validation set that is used whole
_PASSAGE = 32  # tokens; two texts seldom share so many by chance


def spread(candidates: Batch, count: int) -> Batch:
    """Return up to `count` of the `candidates`."""
    if not len(candidates):
        return candidates
    count = min(count, len(candidates))
    # Evenly spaced, so that each book has its share. A kind that is too rare for that still gets one sequence.
    rows = (2 * np.arange(count) + 1) * len(candidates) // (2 * count)
    has_prompt = _has_prompt(candidates)
    for kind in (has_prompt, ~has_prompt):
        if count > 1 and kind.any() and not kind[rows].any():
            rows[0] = kind.argmax()
    return candidates[rows]


def repeated_share(rows: Tokens, trained: Iterable[Batch]) -> NDArray[np.float64]:
    """Estimate the share of each sequence of plain text that the `trained` pages repeat, [n].

    That happens with overlapping chunks, or with two editions of a book.
    """
    known = np.concatenate([_passages(page.tokens.ravel())[::_PASSAGE] for page in trained])
    passages = _passages(rows)
    return np.asarray(_PASSAGE * np.isin(passages, known).sum(1) / max(_PASSAGE, passages.shape[1]))


def _has_prompt(batch: Batch) -> NDArray[np.bool_]:
    """Return which sequences have a conversation, [n]: a target after a token that is neither learnt nor a first."""
    if batch.learnt is None or batch.starts is None:
        return np.zeros(len(batch), np.bool_)
    return np.asarray((batch.learnt[:, 1:] & ~batch.learnt[:, :-1] & ~batch.starts[:, :-1]).any(1))


def _passages(tokens: Tokens) -> NDArray[np.uint64]:
    """Return a hash of the passage from each position, along the last axis: the sum of the hashes of its pairs."""
    wide = tokens.astype(np.uint64)
    pairs = ((wide[..., :-1] << 32) + wide[..., 1:]) * np.uint64(0x9E3779B97F4A7C15)
    sums = np.cumsum(pairs * (pairs >> 29), axis=-1, dtype=np.uint64)
    return sums[..., _PASSAGE:] - sums[..., :-_PASSAGE]
