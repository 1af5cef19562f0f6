"""Stages that transform the contributions before a rule combines them: clipping, mixing and bucketing.

Letters: m vectors y_i, of which f may be hostile.
"""

from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import numpy as np

from fedgpt2.validator.aggregation.gram import Float64, Mixtures, median


@runtime_checkable
class Stage(Protocol):
    """A transformation of the contributions before a rule combines them."""

    def __call__(self, mixtures: Mixtures, f: int, seed: int) -> Mixtures:
        """Return the transformed vectors. f of the given ones may be hostile; `seed` is for random draws."""
        ...


@dataclass(frozen=True)
class NormClip:
    """Clip every vector y_i to the median norm: multiply it by min(1, median_j |y_j| / |y_i|).

    As in SparseLoCo (2025, arXiv 2508.15706), section 2: no contribution outweighs a typical one by its norm.
    If more than half of the vectors are zero, all become zero.
    """

    def __call__(self, mixtures: Mixtures, f: int, seed: int) -> Mixtures:
        """Return the clipped vectors."""
        norms = mixtures.norms()
        return mixtures.scaled(shrink(norms, float(median(norms))))


@dataclass(frozen=True)
class ARC:
    """Adaptive robust clipping: clip the k = floor(2 (f / m) (m - f)) longest vectors to the norm of the next longest.

    f of the m vectors may be hostile. Allouah, Guerraoui, Gupta, Jellouli, Rizk, Stephan, 2025, arXiv 2405.14432,
    algorithm 2.
    """

    def __call__(self, mixtures: Mixtures, f: int, seed: int) -> Mixtures:
        """Return the clipped vectors."""
        m = mixtures.m
        k = min(m - 1, max(0, 2 * f * (m - f) // m))
        norms = mixtures.norms()
        return mixtures.scaled(shrink(norms, float(np.sort(norms)[m - k - 1])))


@dataclass(frozen=True)
class NNM:
    """Nearest-neighbour mixing: y_i becomes the mean of the m - f vectors nearest to it, itself included.

    Allouah, Farhadkhani, Guerraoui, Gupta, Pinot, Stephan, "Fixing by Mixing", 2023, arXiv 2302.01772, algorithm 2.
    f of the m vectors may be hostile. The mean of a hostile vector and its neighbours may be hostile too, so a robust
    rule must follow.
    """

    def __call__(self, mixtures: Mixtures, f: int, seed: int) -> Mixtures:
        """Return the mixed vectors."""
        keep = max(1, mixtures.m - f)
        nearest = np.argsort(mixtures.distances(), axis=1, kind="stable")[:, :keep]
        mixing: Float64 = np.zeros((mixtures.m, mixtures.m))
        np.put_along_axis(mixing, nearest, 1.0 / keep, axis=1)
        return mixtures.mixed(mixing)


@dataclass(frozen=True)
class Bucketing:
    """Replace random groups of s vectors by their means; f hostile vectors affect at most f of the ceil(m / s) means.

    Karimireddy, He, Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", 2022,
    arXiv 2006.09365, algorithm 1. s is lowered until more than half of the groups have no hostile member; the paper's
    condition for this is s <= m / (2 f).
    """

    s: int = 2

    def __call__(self, mixtures: Mixtures, f: int, seed: int) -> Mixtures:
        """Return the means."""
        m = mixtures.m
        s = next((s for s in range(min(self.s, m), 1, -1) if -(-m // s) > 2 * f), 1)
        order = np.random.default_rng(seed).permutation(m)
        buckets = [order[start : start + s] for start in range(0, m, s)]
        mixing: Float64 = np.zeros((len(buckets), m))
        for i, members in enumerate(buckets):
            mixing[i, members] = 1.0 / len(members)
        return mixtures.mixed(mixing)


def shrink(norms: Float64, longest: float) -> Float64:
    """Return the factors that shorten every norm to at most `longest`."""
    factors: Float64 = np.divide(longest, norms, out=np.ones_like(norms), where=norms > longest)
    return factors
