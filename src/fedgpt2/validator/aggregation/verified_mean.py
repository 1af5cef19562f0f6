"""The mean in which each contribution weighs as much as its verified tokens.

Earlier audits have given each miner a `Trust`. A contribution is left out if its miner's share is 0, if it points
against most others, or if the miner is on probation and a filter finds it among the f farthest out. The rest is clipped
to the median norm and averaged. So in any round, hostile miners with a share s of the weight move the result by at most
2 s times the median norm, as under centered clipping around 0 (Karimireddy, He, Jaggi, "Learning from History for
Byzantine Robust Optimization", 2021, arXiv 2012.10333).

A host's invited friends are never on probation here. They may be half of the miners or more, so the host's contribution
bounds the median norm on both sides, and one that lacks its `Trust.required_agreement` with it is left out.

Letters: n contributions, of which f may be hostile; d parameters.
"""

from collections.abc import Collection, Sequence

import numpy as np
from jaxtyping import Float32
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.types import Trust
from fedgpt2.validator.aggregation.clusters import clusters
from fedgpt2.validator.aggregation.gram import Float64, Mixtures, gram, inner, median
from fedgpt2.validator.aggregation.interface import Aggregate, Dropped
from fedgpt2.validator.aggregation.rules import weighted_mean
from fedgpt2.validator.aggregation.sparse import Row
from fedgpt2.validator.aggregation.stages import shrink

Mask = NDArray[np.bool_]

_AGAINST = 0.25  # share of the cosine -1 / sqrt(n), which the opposite of their mean has with orthogonal vectors
_SIGMAS = 3.0
_LONGEST = 2.0  # norm that counts towards the median, in norms of the host; honest friends on nano reach 1.7
_PASSES = 8  # of the filter; with more doubtful miners, a pass removes several


def verified_mean(
    rows: Sequence[Row],
    norms: Sequence[float],
    f: int,
    out: Float32[Tensor, " d"],
    *,
    tokens: Sequence[int],
    trust: Sequence[Trust],
    left_out: Collection[int] = (),
    masked: bool = False,
) -> Aggregate | None:
    """Write the aggregate of `rows`, whose `norms` must be finite, into `out`; `left_out`: indices of rows not to use.

    `masked`: whether the data has a loss mask. Short answers to like questions then give near-identical gradients,
    so a miner that has proven its own work is not taken for a copy.

    Returns None, and writes nothing, if more miners lack weight than can be hostile, and they are not fewer than the
    others: the audits then say too little about this model.
    """
    work = np.array([count * each.share for count, each in zip(tokens, trust, strict=True)])
    lacking = int((work == 0.0).sum())
    work[list(left_out)] = 0.0
    host = _host_of_friends(tokens, trust)
    disagreeing = [] if host is None else _disagreeing(rows, norms, trust, host)
    work[disagreeing] = 0.0
    if not work.any() or (f and lacking > f and 2 * lacking >= len(rows)):
        return None
    vectors, used = gram(rows, norms), work > 0.0
    groups, lengths = clusters(vectors), vectors.norms()
    clipping = shrink(lengths, float(median(_plausible(lengths, tokens, host)[used])))
    proven = np.array([each.proven or each.invited for each in trust])
    if masked:
        on_probation = (tuple(i for i in group if not proven[i]) for group in groups)
        groups = sorted([*filter(None, on_probation), *((int(i),) for i in np.flatnonzero(proven))])
    opposing = proven & _opposing(vectors, used, f - int((~used).sum()))
    used &= ~opposing
    work *= used
    probation = ~proven & used
    doubtful = min(f - int((~used).sum()), int(probation.sum()), (int(used.sum()) - 1) // 2)
    if doubtful > 0:
        work *= _filtered(vectors.scaled(clipping).distances(), used, probation, doubtful)
    for group in map(list, groups):  # near-identical contributions come from one computation
        work[group] /= max(1, np.count_nonzero(work[group]))
    weights = [float(weight) for weight in clipping * work / work.sum()]
    weighted_mean(rows, weights, out)
    dropped = dict.fromkeys(disagreeing, Dropped.DISAGREEING)
    dropped |= {i: Dropped.DISTRUSTED for i, each in enumerate(trust) if not each.share}
    dropped |= {int(i): Dropped.OPPOSING for i in np.flatnonzero(opposing)}
    dropped |= {int(i): Dropped.OUTLIER for i in np.flatnonzero(used & (work == 0.0))}
    return Aggregate(tuple(weights), tuple(groups), max(0, doubtful), dropped)


def _host_of_friends(tokens: Sequence[int], trust: Sequence[Trust]) -> int | None:
    """Return the index of the host's contribution with the most tokens; None without a host or without friends."""
    if not any(each.invited for each in trust):
        return None
    hosts = [i for i, each in enumerate(trust) if each.is_host and tokens[i]]
    return max(hosts, key=lambda i: tokens[i], default=None)


def _plausible(lengths: Float64, tokens: Sequence[int], host: int | None) -> Float64:
    """Return the `lengths`, each from that of the `host` up to what honest work on its `tokens` reaches beside it."""
    if host is None or not lengths[host]:
        return lengths
    # A larger order may have more local steps, which add up like a random walk.
    growth = np.sqrt(np.maximum(1.0, np.array(tokens) / tokens[host]))
    bounded: Float64 = np.clip(lengths, lengths[host], _LONGEST * growth * lengths[host])
    return bounded


def _disagreeing(rows: Sequence[Row], norms: Sequence[float], trust: Sequence[Trust], host: int) -> list[int]:
    """Return the indices of the rows whose cosine with that of the `host` is below `Trust.required_agreement`."""
    found = []
    for i, each in enumerate(trust):
        if each.required_agreement is not None:
            product = inner([rows[host], rows[i]], 1)[0, 1]
            if product <= each.required_agreement * norms[host] * norms[i]:
                found.append(i)
    return found


def _opposing(vectors: Mixtures, used: Mask, count: int) -> Mask:
    """Return at most `count` of the `used` vectors whose median cosine with the others is clearly negative.

    Honest gradients are mostly noise, so their mean is short, and a few vectors of the usual norm could cancel it.
    The cosines among the remaining vectors show what chance explains.
    """
    found, norms = np.zeros_like(used), vectors.norms()
    members = np.flatnonzero(used & (norms > 0))
    if count <= 0 or len(members) <= 2 * count:
        return found
    units = vectors.scaled(np.divide(1.0, norms, out=np.zeros_like(norms), where=norms > 0))
    cosines = 1 - np.square(units.distances()[np.ix_(members, members)]) / 2
    agreement = np.median(np.sort(cosines)[:, :-1], axis=1)  # the largest is that with itself
    lowest, others = np.split(np.argsort(agreement, kind="stable"), [count])
    usual = cosines[np.ix_(others, others)][np.triu_indices(len(others), 1)]
    limit = min(-_AGAINST / len(members) ** 0.5, usual.mean() - _SIGMAS * usual.std())
    found[members[lowest]] = agreement[lowest] < limit
    return found


def _filtered(distances: Float64, used: Mask, probation: Mask, count: int) -> Mask:
    """Return `used` without the `count` vectors on `probation` that lie farthest out where the vectors vary most.

    That direction shows a single outlier as well as a group that adds the same vector (Diakonikolas et al., "Being
    Robust (in High Dimensions) Can Be Practical", 2017, arXiv 1703.00893). It is computed anew after each removal;
    the scores, each times the variance beyond the usual, add up, because the last member of a group no longer stands
    out.
    """
    kept, scores = used.copy(), np.zeros(len(used))
    for removed in map(len, np.array_split(np.arange(count), min(count, _PASSES))):
        members = np.flatnonzero(kept)
        centring = np.eye(len(members)) - 1 / len(members)
        variances, directions = np.linalg.eigh(-centring @ np.square(distances[np.ix_(members, members)]) @ centring)
        scores[members] += (variances[-1] - np.median(variances)) * directions[:, -1] ** 2
        out = np.where(probation[members], scores[members], -1.0)
        kept[members[np.argsort(-out, kind="stable")[:removed]]] = False
    return kept
