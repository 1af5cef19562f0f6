"""Noise that makes the gradients of hostile miners differ from each other.

With enough noise, the aggregation counts each of these gradients separately. It counts near-identical ones as one.
Letters: f hostile miners, d parameters.
"""

from collections.abc import Sequence

import torch
from jaxtyping import Float32
from torch import Tensor

DISTINCT = 0.25  # norm of noise / norm of gradient: enough to be counted separately, too little to change the effect
_COPY = 0.01  # norm of noise / norm of gradient: enough to differ, too little to be counted separately
_OFFSETS = 1 << 16  # number of places in the pool at which a row of noise can start

Rows = Sequence[Float32[Tensor, " d"]]


class NoisePool:
    """White noise that is drawn once and reused at random offsets, because drawing d values is slow."""

    def __init__(self) -> None:
        self._pool = torch.empty(0)

    def draw(self, f: int, d: int, rng: torch.Generator) -> list[Float32[Tensor, " d"]]:
        """Return f rows of noise, each with a norm of about 1; read-only.

        All are parts of one long row, at random offsets. They overlap, but their values are practically uncorrelated.
        """
        if len(self._pool) != d + _OFFSETS:
            self._pool = torch.randn(d + _OFFSETS, generator=rng).mul_(d**-0.5)
        offsets = torch.randperm(_OFFSETS, generator=rng)[:f].tolist()
        return [self._pool[offset : offset + d] for offset in offsets]


def distinct(row: Float32[Tensor, " d"], noise: Rows) -> list[Float32[Tensor, " d"]]:
    """Return f gradients: `row` with enough noise that the aggregation counts each of them separately."""
    length = DISTINCT * float(row.norm())
    return [torch.add(row, each, alpha=length) for each in noise]


def near_copies(row: Float32[Tensor, " d"], noise: Rows) -> list[Float32[Tensor, " d"]]:
    """Return `row` and f - 1 near-copies of it: their bytes differ, but the aggregation counts them as one."""
    length = _COPY * float(row.norm())
    return [torch.add(row, each, alpha=length if i else 0.0) for i, each in enumerate(noise)]
