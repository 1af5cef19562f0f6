"""Tell a real difference of two validation losses from the noise of a small validation set. No I/O.

Both models are measured on the same parts of the set, so the difficulty of a part cancels (Miller, "Adding Error Bars
to Evals", 2024, https://arxiv.org/abs/2411.00640, on paired differences).
"""

import math
from collections.abc import Sequence

import numpy as np

from fedgpt2.batch import Batch

__all__ = ["noise", "part_sizes"]

_MAX_PARTS = 16  # each costs a product with the output head
_STANDARD_ERRORS = 2.0


def part_sizes(batch: Batch) -> list[int]:
    """Divide the targets of a batch into successive parts, and return their sizes.

    No conversation or sequence is divided, because the losses within one are not independent.
    """
    documents = np.cumsum(batch.positions == 0)[batch.loss_mask.ravel()]
    sizes = np.unique(documents, return_counts=True)[1]
    return [int(part.sum()) for part in np.array_split(sizes, min(len(sizes), _MAX_PARTS))]


def noise(first: Sequence[float], second: Sequence[float], sizes: Sequence[int]) -> float:
    """Return two standard errors of the difference of two losses, in nats per token; infinity for a single part.

    `first`, `second`: the term of each part in the two losses. `sizes`: the targets of each part.
    """
    n_parts = len(sizes)
    if n_parts < 2:
        return math.inf
    differences = np.subtract(second, first)
    residuals = differences - differences.sum() * np.divide(sizes, sum(sizes))
    return _STANDARD_ERRORS * math.sqrt(n_parts / (n_parts - 1) * float(residuals @ residuals))
