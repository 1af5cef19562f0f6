"""Find near-identical contributions, and give each cluster of them one vote.

Gradients on different text lie far apart, because their noise differs. If some are nearly identical, they come from
one computation. They form a cluster, which counts as one contribution, however many hotkeys send it.

"Near" is relative to both the norm and the typical distance of the contributions. The norm alone would put all miners
with large batches, whose gradients hardly differ, into one cluster, which f hostile miners could then outvote. Every
pair of a cluster must be near (complete linkage); otherwise hostile miners could link honest ones into one cluster.

Letters: m vectors, of which f may be hostile.
"""

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from fedgpt2.validator.aggregation.gram import Float64, Mixtures, median
from fedgpt2.validator.aggregation.stages import NormClip, shrink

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
