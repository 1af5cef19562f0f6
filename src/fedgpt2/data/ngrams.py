"""Unigram and bigram models, whose losses show how much a language model has learnt. No I/O."""

from collections.abc import Iterable, Sequence

import numpy as np
from numpy.typing import NDArray

from fedgpt2.batch import Batch, BatchLike


def simple_losses(known: Sequence[Batch], unknown: Batch, size: int) -> tuple[float, float]:
    """Return the losses on `unknown` of a unigram and a bigram model of the `known` text, in nats per token.

    `size`: of the vocabulary.
    """
    unigram = unigram_model(known, size)
    return float(-unigram[unknown.targets].mean()), BigramModel(known, unigram).loss(unknown)


def crossed_losses(first: Batch, second: Batch, size: int) -> tuple[float, float]:
    """Return the mean of the `simple_losses` that each half of a text has on the other."""
    if not second.n_targets:  # nothing to learn from
        return float(np.log(size)), float(np.log(size))
    unigram, bigram = np.mean([simple_losses([first], second, size), simple_losses([second], first, size)], axis=0)
    return float(unigram), float(bigram)


def unigram_model(pages: Iterable[Batch], size: int) -> NDArray[np.float64]:
    """Compute each token's log-probability, [size], with add-one smoothing."""
    counts = np.ones(size, dtype=np.int64)
    for page in pages:
        counts += np.bincount(page.targets if page.is_masked else page.tokens.ravel(), minlength=size)
    log_probabilities: NDArray[np.float64] = np.log(counts / counts.sum())
    return log_probabilities


class BigramModel:
    """A bigram model with Witten-Bell smoothing: after rare tokens, it relies more on a unigram model.

    P(w | v) = (c(v, w) + t(v) P(w)) / (c(v) + t(v)), where c(v, w) is the count of the pair v w, c(v) the number of
    pairs that begin with v, t(v) the number of different tokens seen after v, and P(w) the unigram probability. Witten
    and Bell, "The Zero-Frequency Problem", IEEE Transactions on Information Theory 37(4), 1991, method C, interpolated.
    """

    def __init__(self, pages: Iterable[Batch], unigram: NDArray[np.float64]) -> None:
        """Count the pairs of neighbouring tokens in `pages`; `unigram`: log-probability of each token, [vocabulary]."""
        pairs = np.concatenate([_pairs(page) for page in pages])
        self._pairs, self._counts = np.unique(pairs, return_counts=True)
        first = self._pairs >> 32
        self._after = np.bincount(first, self._counts, minlength=len(unigram))  # c(v)
        self._different = np.bincount(first, minlength=len(unigram))  # t(v)
        self._unigram = unigram

    def loss(self, windows: BatchLike) -> float:
        """Compute the loss on the targets of `windows`, in nats per token."""
        batch = Batch.of(windows)
        wanted = _pairs(batch)
        place = np.minimum(np.searchsorted(self._pairs, wanted), len(self._pairs) - 1)
        seen = np.where(self._pairs[place] == wanted, self._counts[place], 0)
        before = wanted >> 32
        fallback = np.exp(self._unigram[batch.targets])
        different = np.maximum(self._different[before], 1)  # after an unseen token, only the unigram model counts
        likely = (seen + different * fallback) / (self._after[before] + different)
        return float(-np.log(likely).mean())


def _pairs(batch: Batch) -> NDArray[np.int64]:
    """Return a number for each pair of a target and the token before it; different pairs have different numbers."""
    wide = batch.tokens.astype(np.int64)
    pairs = (wide[:, :-1] << 32) + wide[:, 1:]
    return pairs[batch.loss_mask] if batch.is_masked else pairs.ravel()
