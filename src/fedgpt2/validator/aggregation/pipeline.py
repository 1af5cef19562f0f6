"""The mean weighted by tokens, and pipelines: stages that transform the contributions, then a rule that combines them.

A `WeightingRule` reads the contributions once for the weighted sum; a `CoordinatewiseRule` works on them block by
block. Neither holds an n x d matrix, and contributions may be mapped from files. Only a user's plain function
gets all values at once. The passes run on the device of the aggregate; a contribution is there, or on the host.
Sparse contributions (`aggregation.sparse`) stay sparse under a `WeightingRule`; the other rules get dense blocks.

Letters: n contributions, of which f may be hostile; m vectors formed from them; d parameters.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

import numpy as np
import torch
from jaxtyping import Float32
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.validator.aggregation.base import Admitted, Aggregate, Terms, byzantine
from fedgpt2.validator.aggregation.gram import Float64, Mixtures, gram, median, norm
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.rules import (
    CoordinatewiseRule,
    Median,
    PlainFunction,
    TrimmedMean,
    WeightingRule,
    token_weights,
    weighted_mean,
)
from fedgpt2.validator.aggregation.sparse import Row

# --- Clusters of near-identical contributions, and stages that transform contributions before a rule combines them.
# Gradients on different text lie far apart, because their noise differs. If some are nearly identical, they come from
# one computation. They form a cluster, which counts as one contribution, however many hotkeys send it.
# "Near" is relative to both the norm and the typical distance of the contributions. The norm alone would put all miners
# with large batches, whose gradients hardly differ, into one cluster, which f hostile miners could then outvote. Every
# pair of a cluster must be near (complete linkage); otherwise hostile miners could link honest ones into one cluster.
# Letters: m vectors y_i, of which f may be hostile.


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


# Two vectors are near if their distance is below both limits, NEAR and SHARE.
NEAR = 0.1  # fraction of the shorter norm; honest vectors with 25 % noise have a distance of 0.35 times the norm
SHARE = 0.2  # fraction of the typical distance; two gradients on 25 times the usual tokens have 0.2 times this distance
_SAME = 1 / 256  # fraction of the typical distance; closer vectors are always near, even if their norms are tiny


def clusters(mixtures: Mixtures) -> list[tuple[int, ...]]:
    """Group near-identical vectors; returns the indices of each group, sorted.

    Vectors are compared after clipping to the median norm, so that long multiples of one gradient are near too. If most
    vectors are equal, honest miners agree, and copies cannot be told from originals. Then each vector is a group.
    """
    clipped = NormClip()(mixtures, 0, 0)
    distances, norms = clipped.distances(), clipped.norms()
    others = np.sort(distances, axis=1)[:, 1:]
    typical = float(median(median(others))) if mixtures.m > 1 else 0.0
    longest = np.maximum(NEAR * np.minimum(norms[:, None], norms[None, :]), _SAME * typical)
    near = (distances <= np.minimum(longest, SHARE * typical)) & (typical > 0.0)
    return _groups(near, distances)


def _groups(near: NDArray[np.bool_], distances: Float64) -> list[tuple[int, ...]]:
    """Group vectors so that all in a group are near each other (complete linkage); nearest pairs are merged first."""
    group_of = {i: [i] for i in range(len(near))}
    first, second = np.nonzero(np.triu(near, 1))
    for pair in np.argsort(distances[first, second], kind="stable"):
        one, other = group_of[int(first[pair])], group_of[int(second[pair])]
        if one is not other and near[np.ix_(one, other)].all():
            one.extend(other)
            group_of.update(dict.fromkeys(other, one))
    return sorted({tuple(sorted(group)) for group in group_of.values()})


def one_vote(mixtures: Mixtures, groups: Sequence[Sequence[int]]) -> Mixtures:
    """Replace each group by the mean of its members, after clipping them to the shortest norm in the group.

    Without clipping, a long copy would dominate the gradient that it was copied from.
    """
    norms = mixtures.norms()
    mixing: Float64 = np.zeros((len(groups), mixtures.m))
    for i, members in enumerate(groups):
        one = list(members)
        mixing[i, one] = shrink(norms[one], float(norms[one].min())) / len(one)
    return mixtures.mixed(mixing)


# --- pipeline ---

_VALUES = 1 << 20  # number of values in a block, all rows together
_DEVICE_VALUES = 1 << 25  # the same on other devices than the CPU: many, for fewer kernel launches
_LARGEST_NORM = 1e36  # rows with larger norms are left out: their sums would overflow fp32


@dataclass(frozen=True)
class TokenMean:
    """The mean weighted by assigned tokens. It is not robust: a single hostile miner controls the result."""

    robust = False
    has_weights = True
    follows_trust = False

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """See `Rule`."""
        return Terms(name, 0)

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """See `Rule`."""
        return self(admitted.rows, admitted.norms, by.f, out, tokens=admitted.tokens), history

    def __call__(
        self,
        rows: Sequence[Row],
        norms: Sequence[float] | None,
        f: int,
        out: Float32[Tensor, " d"],
        seed: int = 0,
        tokens: Sequence[int] | None = None,
        left_out: Collection[int] = (),
    ) -> Aggregate:
        """Write the mean of all `rows` into `out`; `tokens`: tokens assigned for each row; None: equal weights."""
        weights = token_weights([1] * len(rows) if tokens is None else tokens)
        weighted_mean(rows, weights, out)
        return Aggregate(tuple(weights), tuple((i,) for i in range(len(rows))), 0)


@dataclass(frozen=True)
class Pipeline:
    """Stages that transform the contributions, then a rule that combines them."""

    stages: tuple[Stage, ...]
    rule: WeightingRule | CoordinatewiseRule

    robust = True

    @property
    def has_weights(self) -> bool:
        """See `Rule`."""
        return not isinstance(self.rule, CoordinatewiseRule)

    @property
    def follows_trust(self) -> bool:
        """See `Rule`."""
        return False

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """See `Rule`."""
        return Terms(name, byzantine(miners, refused), absent)

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """See `Rule`."""
        return self(admitted.rows, admitted.norms, by.f, out, admitted.seed), history

    def __call__(
        self,
        rows: Sequence[Row],
        norms: Sequence[float] | None,
        f: int,
        out: Float32[Tensor, " d"],
        seed: int = 0,
        tokens: Sequence[int] | None = None,
        left_out: Collection[int] = (),
    ) -> Aggregate:
        """Write the aggregate of `rows`, of which `f` may be hostile, into `out`.

        `norms`: Euclidean norms of the rows; None: compute them. `seed`: for stages that draw at random; miners must
        not know it before all contributions are in. `tokens` are ignored.

        A row whose norm is not finite, or above 1e36, is left out and counted as hostile, which lowers f by 1. The rows
        in `left_out` are not used either, but they may be honest. So they do not lower f, unless fewer than 2 f + 1
        rows remain: f is then lowered until it is less than half of their number. Near-identical rows are merged into
        one, which does not lower f: too small an f breaks the rule's guarantee, too large an f only costs accuracy.

        Raises ValueError if no row is left, or if a row holds NaN or Inf although its given norm is finite.
        """
        lengths = [norm(row) for row in rows] if norms is None else norms
        kept = [i for i, length in enumerate(lengths) if length <= _LARGEST_NORM]
        f = max(0, f - (len(rows) - len(kept)))
        chosen = [rows[i] for i in kept]
        contributions = gram(chosen, [lengths[i] for i in kept])
        groups = clusters(contributions)
        voters = [[i for i in group if kept[i] not in left_out] for group in groups]
        mixtures = one_vote(contributions, [group for group in voters if group])
        if left_out:
            f = min(f, (sum(map(len, voters)) - 1) // 2)
        for stage in self.stages:
            mixtures = stage(mixtures, f, seed)
        weights = np.zeros(len(rows))
        weights[kept] = self._reduce(mixtures, chosen, f, out) * contributions.scales
        members = tuple(tuple(kept[i] for i in group) for group in groups)
        return Aggregate(tuple(float(weight) for weight in weights), members, f)

    def _reduce(self, mixtures: Mixtures, rows: Sequence[Row], f: int, out: Tensor) -> Float64:
        """Write the aggregate to `out`; return w [n]: w[i] is the weight of the vector rows[i] * mixtures.scales[i]."""
        if isinstance(self.rule, CoordinatewiseRule):
            _reduce_blocks(self.rule, mixtures, rows, f, out)
            inputs: Float64 = mixtures.mixing.mean(0)
            return inputs
        weights: Float64 = self.rule.weights(mixtures, f) @ mixtures.mixing
        weighted_mean(rows, [float(weight) for weight in weights], out, [float(scale) for scale in mixtures.scales])
        return weights


def _reduce_blocks(rule: CoordinatewiseRule, mixtures: Mixtures, rows: Sequence[Row], f: int, out: Tensor) -> None:
    """Write the rule's result for the vectors of `mixtures` to `out`, in blocks; a `PlainFunction` gets one block.

    A user's own rule gets its blocks on the CPU, because it may use NumPy.
    """
    device = out.device if type(rule) in (Median, TrimmedMean) else torch.device("cpu")
    values = _VALUES if device.type == "cpu" else _DEVICE_VALUES
    unmixed = mixtures.m == len(rows) and bool((mixtures.mixing == np.diag(1.0 / mixtures.scales)).all())
    mixing, scales = (
        torch.from_numpy(array).float().to(device) for array in (mixtures.mixing, mixtures.scales[:, None])
    )
    size = out.numel() if isinstance(rule, PlainFunction) else max(1, values // len(rows))
    for result, *parts in zip(torch.split(out, size), *(row.split(size) for row in rows), strict=True):
        block = torch.stack([part.to(device).to_dense() for part in parts])
        result.copy_(rule.reduce(block if unmixed else mixing @ (block * scales), f))
