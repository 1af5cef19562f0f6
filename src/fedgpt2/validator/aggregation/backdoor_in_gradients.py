"""Find contributions that teach tokens which are not in their assigned text, as a backdoor does.

The output head shows them. For N targets with hidden states h and predictions p, the gradient of row t is the sum of
(p_t - [t is the target]) h / N; if the head is also the embedding, a part is added for each place where t is read. So
the row of a token that the text lacks is a positive sum of hidden states: it points along their mean m, and makes the
token less likely. How far any row g departs from that is bounded by the count of its token:

    excess = max over t of (0.1 |g_t| - g_t . m) / (count_t + expected count_t + 1/32), in units of |head| / sqrt N

A larger one comes from other text. Adam would enlarge such a row to a full step, so a single round with weight can
teach a rare phrase. Codecs and local steps blur the bound, so each contribution is judged against the others.

Letters: n contributions, of which f may be hostile; v tokens of the vocabulary, c width.
"""

from collections.abc import Sequence
from functools import reduce

import numpy as np
import torch
from jaxtyping import Float32
from numpy.typing import NDArray
from torch import Tensor
from torch.nn.functional import normalize

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.model.flat_state import device_of
from fedgpt2.validator.aggregation.sparse import Matrix, row_norms

Head = Matrix  # [v, c]

_ALONG = 0.1  # cosine with m below which a row counts; at random weights, hidden states have little in common
_ABSENT = 1 / 32
_EVERY = 16  # m is estimated from every 16th row
_LIMIT, _LEAST = 4.0, 0.5  # largest excess allowed, relative to the median one; the latter counts as at least `_LEAST`
_TINY = 1e-30


def excesses(heads: Sequence[Head], texts: Sequence[BatchLike]) -> NDArray[np.float64]:
    """Return the excess of each contribution, float64 [n]; `texts`: the windows that were assigned for it."""
    device, size = device_of(heads), len(heads[0])
    batches = [Batch.of(text) for text in texts]
    counts = [np.bincount(text.tokens.ravel(), minlength=size) for text in batches]
    frequency = reduce(np.add, counts) / sum(text.tokens.size for text in batches)
    means = torch.stack([_mean_of_absent(rows, count).to(device) for rows, count in zip(heads, counts, strict=True)])
    hidden = normalize(means.median(0).values, dim=0)
    found = []
    for rows, text, count in zip(heads, batches, counts, strict=True):
        allowed = count + frequency * text.tokens.size + _ABSENT
        found.append(_excess(rows, text, allowed, hidden.to(rows.device)).to(device))
    excess: NDArray[np.float64] = torch.stack(found).cpu().double().numpy()
    return excess


def foreign(excess: NDArray[np.float64], f: int) -> tuple[int, ...]:
    """Return the indices of at most `f` contributions whose `excess` is far above the others', the highest first."""
    limit = _LIMIT * max(_LEAST, float(np.median(excess)))
    return tuple(int(i) for i in np.argsort(-excess, kind="stable")[:f] if excess[i] > limit)


def _mean_of_absent(rows: Head, counts: NDArray[np.int64]) -> Float32[Tensor, " c"]:
    absent = torch.from_numpy(counts[::_EVERY] == 0).to(rows.device)
    return normalize((absent[:, None] * normalize(rows[::_EVERY], eps=_TINY)).sum(0), dim=0)


def _excess(rows: Head, text: Batch, allowed: NDArray[np.float64], hidden: Tensor) -> Float32[Tensor, ""]:
    divisors = torch.from_numpy(allowed.astype(np.float32)).to(rows.device)
    lengths = row_norms(rows)
    unit = torch.linalg.vector_norm(lengths).clamp(min=_TINY) / (text.n_targets + len(text)) ** 0.5
    excess: Tensor = ((_ALONG * lengths - rows @ hidden) / divisors).amax() / unit
    return excess
