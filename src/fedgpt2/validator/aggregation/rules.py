"""Aggregation rules, which combine m vectors into one.

A weighting rule gives each vector a weight, computed from distances and norms only. Weights are at least 0 and sum to
1, so an aggregate is never longer than the longest vector.

A coordinatewise rule works on each parameter separately, block by block, and uses the sorted values. The rows of a
block are sorted by a sorting network, which takes minimum and maximum of two whole rows at a time; sorting each column
by itself takes 10 to 20 times as long.

Letters: d parameters, m vectors, b values of a block.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Protocol, runtime_checkable

import numpy as np
import torch
from jaxtyping import Float32
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.validator.aggregation.gram import Float64, Mixtures, median
from fedgpt2.validator.aggregation.sparse import Row, by_form

_BLOCK = 1 << 19  # values of a block, 2 MiB: the sum stays in the cache while rows are added
_DEVICE_BLOCK = 1 << 24  # the same on other devices than the CPU: many, for fewer kernel launches


def token_weights(tokens: Sequence[int]) -> list[float]:
    """Compute the weights of federated averaging, n_i / sum(n), where n_i is the number of tokens assigned to miner i.

    Every contribution is a mean gradient over its tokens, so the weighted mean equals the gradient of one large batch
    (McMahan et al. 2017, arXiv 1602.05629, algorithm 1). Raises ValueError if there is no count, or one below 1.
    """
    if not tokens or min(tokens) <= 0:
        raise ValueError(f"token counts must be positive, got {list(tokens)}")
    total = sum(tokens)
    return [count / total for count in tokens]


def weighted_mean(
    rows: Sequence[Row],
    weights: Sequence[float],
    out: Float32[Tensor, " d"],
    scales: Sequence[float] | None = None,
) -> Float32[Tensor, " d"]:
    """Write sum(w_i x_i), the weighted sum of the rows x_i, into `out`; no matrix of all rows is built.

    `scales` s: see `Mixtures.scales`, powers of two against overflow. With them, the sum is sum(w_i (s_i x_i)), because
    the product w_i s_i could underflow fp32. Rows of weight 0 are not read; rows on the host are copied to the device
    of `out` block by block.
    """
    (dense, sparse), scales = by_form(rows), scales or [1.0] * len(rows)
    _dense_sum([(row, weights[i], scales[i]) for i, row in dense.items() if weights[i] != 0.0], out)
    for i, row in sparse.items():
        if weights[i] != 0.0:
            (row if scales[i] == 1.0 else row * scales[i]).add_to(out, weights[i])
    return out


def _dense_sum(parts: Sequence[tuple[Tensor, float, float]], out: Tensor) -> Tensor:
    """`weighted_mean` of dense rows; `parts`: each with its weight and scale."""
    if not parts:
        return out.zero_()
    size = _BLOCK if out.device.type == "cpu" else _DEVICE_BLOCK
    for start in range(0, out.numel(), size):
        block = slice(start, start + size)
        total = out[block]
        for i, (row, weight, scale) in enumerate(parts):
            values = row[block].to(out.device)
            values = values if scale == 1.0 else values * scale
            if i:
                total.add_(values, alpha=weight)
            else:
                torch.mul(values, weight, out=total)
    return out


_SMOOTHING = 1e-6  # distances below this fraction of the median distance count as equally small
_CONVERGED = 1e-9  # an iteration ends when no weight changes by more than this; `_least` uses it as relative tolerance


@runtime_checkable
class WeightingRule(Protocol):
    """A rule whose result is a linear combination of its inputs."""

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Compute weights w [m]; the aggregate is sum_i w_i y_i. f of the m vectors y may be hostile."""
        ...


@dataclass(frozen=True)
class Mean:
    """The unweighted mean; hostile vectors can dominate it unless an earlier aggregation stage limits the norms."""

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Return 1 / m for each vector."""
        return np.full(mixtures.m, 1.0 / mixtures.m)


@dataclass(frozen=True)
class Krum:
    """The vector with the smallest Krum score: the sum of squared distances to its nearest neighbours.

    Blanchard, El Mhamdi, Guerraoui, Stainer, "Machine Learning with Adversaries", 2017, arXiv 1703.02757.
    """

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Give weight 1 to the vector with the smallest Krum score; if several have it, they share this weight."""
        chosen = _least(_krum_scores(mixtures, f))
        weights: Float64 = chosen / np.count_nonzero(chosen)
        return weights


@dataclass(frozen=True)
class MultiKrum:
    """Mean of the m - f vectors with the smallest Krum scores, see `Krum`; f of the m vectors may be hostile."""

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Give equal weights to the chosen vectors."""
        keep = max(1, mixtures.m - f)
        weights = np.zeros(mixtures.m)
        weights[np.argsort(_krum_scores(mixtures, f), kind="stable")[:keep]] = 1.0 / keep
        return weights


@dataclass(frozen=True)
class GeometricMedian:
    """The point y with the smallest sum of distances to the vectors y_i, by the smoothed Weiszfeld iteration.

    Each step moves y to the mean of the y_i with weights proportional to 1 / max(nu, |y - y_i|). Pillutla, Kakade,
    Harchaoui, "Robust Aggregation for Federated Learning", 2022, arXiv 1912.13445, algorithm 2. Here nu is 1e-6 of the
    median distance instead of a constant. The iteration starts from the mean computed by `_nearer_half`. From the mean
    of all vectors it would be too slow: if f of m vectors are hostile, with values like 1e30, a step reduces their
    influence only by a factor f / (m - f). After nearest-neighbour mixing (`stages.NNM`), the median is often one of
    the vectors. The iteration is slow then, so `_vertex` finds such a median directly.
    """

    iterations: int = 1000  # at most; a median close to one of the vectors needs hundreds

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Return the weights after the last iteration, or weight 1 for a vector that is itself the median."""
        weights = _vertex(mixtures)
        if weights is not None:
            return weights
        weights = _nearer_half(mixtures)
        for _ in range(self.iterations):
            distances = mixtures.distances_to(weights)
            smallest = _SMOOTHING * float(median(distances))
            inverse = np.divide(smallest, distances, out=np.ones(mixtures.m), where=distances > smallest)
            before, weights = weights, inverse / inverse.sum()
            if np.abs(weights - before).max() < _CONVERGED:
                break
        return weights


@dataclass(frozen=True)
class CenteredClipping:
    """A point v, moved `iterations` times towards the vectors y_i; the pull of distant vectors is limited.

    Each move is v <- v + (1 / m) sum_i (y_i - v) min(1, tau / |y_i - v|), where tau is the median distance from v
    (Karimireddy, He, Jaggi, "Learning from History", 2021, arXiv 2012.10333, equation 3). v starts at the mean
    computed by `_nearer_half`, because hostile vectors could dominate the mean of all.
    """

    iterations: int = 5

    def weights(self, mixtures: Mixtures, f: int) -> Float64:
        """Return the weights w for which sum_i w_i y_i is the final v."""
        weights = _nearer_half(mixtures)
        for _ in range(self.iterations):
            distances = mixtures.distances_to(weights)
            tau = float(median(distances))
            share = np.divide(tau, distances, out=np.ones(mixtures.m), where=distances > tau) / mixtures.m
            weights = weights * (1.0 - share.sum()) + share
        return weights


def _krum_scores(mixtures: Mixtures, f: int) -> Float64:
    """Return the Krum score of each vector: the sum of squared distances to its m - f - 1 nearest others.

    f of the m vectors may be hostile. (Blanchard et al. take m - f - 2; the newer arXiv 2302.01772 takes m - f - 1.)
    """
    nearest = np.sort(mixtures.distances() ** 2, axis=1)[:, 1 : max(2, mixtures.m - f)]
    scores: Float64 = nearest.sum(1)
    return scores


def _vertex(mixtures: Mixtures) -> Float64 | None:
    """If the geometric median is one of the vectors, return weight 1 for that one; else None.

    A vector is the geometric median if the sum of the unit vectors from it to all others has at most the length k,
    where k is the number of vectors equal to it, itself included.

    Vardi, Zhang, "The multivariate L1-median and associated data depth", PNAS 97 (4), 2000.
    """
    distances = mixtures.distances()
    best = int(np.argmin(distances.sum(1)))
    here = distances[best] <= _SMOOTHING * float(median(distances[best]))
    pull = np.divide(1.0, distances[best], out=np.zeros(mixtures.m), where=~here)
    pull[best] -= pull.sum()
    if mixtures.length(pull) > (1.0 - _SMOOTHING) * np.count_nonzero(here):  # at equality there are several medians
        return None
    weights = np.zeros(mixtures.m)
    weights[best] = 1.0
    return weights


def _nearer_half(mixtures: Mixtures) -> Float64:
    """Give equal weights to the m // 2 + 1 vectors nearest to the one whose median distance to all is smallest.

    If fewer than half of all vectors are hostile, at least one of these is honest, so their mean is near honest ones.
    """
    distances = mixtures.distances()
    reach = median(distances)
    nearest = np.argsort(distances[_least(reach)], axis=1, kind="stable")[:, : mixtures.m // 2 + 1]
    weights: Float64 = np.bincount(nearest.ravel(), minlength=mixtures.m) / nearest.size
    return weights


def _least(values: Float64) -> NDArray[np.bool_]:
    """Return a mask of the smallest values, ties included, so that the order of contributions does not matter."""
    least: NDArray[np.bool_] = values <= values.min() * (1.0 + _CONVERGED)
    return least


@runtime_checkable
class CoordinatewiseRule(Protocol):
    """A rule that aggregates each parameter separately."""

    def reduce(self, block: Float32[Tensor, "m b"], f: int) -> Float32[Tensor, " b"]:
        """Aggregate b parameters of m vectors, of which f may be hostile; may overwrite `block`."""
        ...


@dataclass(frozen=True)
class Median:
    """Median of each parameter; for an even m, the mean of the middle two values.

    Yin, Chen, Ramchandran, Bartlett, "Byzantine-Robust Distributed Learning", 2018, arXiv 1803.01498, option I.
    """

    def reduce(self, block: Float32[Tensor, "m b"], f: int) -> Float32[Tensor, " b"]:
        """Return the median over the rows."""
        rows, m = _sort(block), len(block)
        if m % 2:
            return rows[m // 2]
        return rows[m // 2 - 1].mul(0.5).add_(rows[m // 2], alpha=0.5)


@dataclass(frozen=True)
class TrimmedMean:
    """Mean of each parameter without the f smallest and the f largest values (paper: see `Median`, option II).

    If that would leave no value (m <= 2 f), it is the median.
    """

    def reduce(self, block: Float32[Tensor, "m b"], f: int) -> Float32[Tensor, " b"]:
        """Return the trimmed mean over the rows."""
        trim = min(f, (len(block) - 1) // 2)
        rows = _sort(block)[trim : len(block) - trim]
        total = rows[0] / len(rows)
        for row in rows[1:]:
            total.add_(row, alpha=1.0 / len(rows))
        return total


@dataclass(frozen=True)
class PlainFunction:
    """A user's function (rows [m, d], f) -> [d]; it is called once with all values, which needs an m x d matrix."""

    function: Callable[[Tensor, int], Tensor]

    def reduce(self, block: Float32[Tensor, "m b"], f: int) -> Float32[Tensor, " b"]:
        """Return the function's result. Raises ValueError if its shape is wrong."""
        row = self.function(block, f)
        if row.shape != block.shape[1:]:
            raise ValueError(f"returned shape {tuple(row.shape)} for rows of shape {tuple(block.shape)}")
        return row.float()


def _sort(block: Tensor) -> list[Tensor]:
    """Sort the values in each column; returns the sorted rows, smallest values first. Overwrites `block`."""
    rows = list(block)
    spare = torch.empty_like(rows[0])
    for low, high in network(len(rows)):
        torch.minimum(rows[low], rows[high], out=spare)
        torch.maximum(rows[low], rows[high], out=rows[high])
        rows[low], spare = spare, rows[low]
    return rows


@lru_cache(maxsize=128)
def network(m: int) -> tuple[tuple[int, int], ...]:
    """Return the pairs of rows to compare when sorting m rows (Batcher's merge exchange; Knuth, TAOCP 3, 5.2.2 M)."""
    return tuple(_merge_exchange(m))


def _merge_exchange(m: int) -> Iterator[tuple[int, int]]:
    top = 1 << max(0, (m - 1).bit_length() - 1)
    p = top
    while p > 0:
        q, r, distance = top, 0, p
        while distance > 0:
            for i in range(m - distance):
                if i & p == r:
                    yield i, i + distance
            distance, q, r = (q - p, q >> 1, p) if q != p else (0, q, r)
        p >>= 1
