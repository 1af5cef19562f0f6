"""A `Batch` on the model's device.

Which tokens are targets is worked out on the host. A boolean index on a GPU would make the host wait for its size.

Letters in shapes: b sequences of l = t + 1 tokens, m targets.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, pairwise

import numpy as np
import torch
from jaxtyping import Int, Shaped
from torch import Tensor

from fedgpt2.batch import Batch

__all__ = ["DeviceBatch"]


@dataclass(frozen=True, eq=False)
class DeviceBatch:
    """The tensors of a batch. Plain text has only `tokens`."""

    tokens: Int[Tensor, "b l"]
    positions: Int[Tensor, "b t"] | None = None  # of the tokens read, each within its document
    places: Int[Tensor, " m"] | None = None  # those of the b * t predictions that count, ascending
    counts: Sequence[int] = ()  # how many of the `places` each sequence has

    @classmethod
    def of(cls, batch: Batch, device: torch.device) -> "DeviceBatch":
        """Copy a batch to `device`, in one transfer."""
        if not batch.is_masked:
            return cls(torch.from_numpy(batch.tokens.astype(np.int64)).to(device))
        arrays = [batch.tokens, batch.positions, np.flatnonzero(batch.loss_mask)]
        joined = torch.from_numpy(np.concatenate(arrays, axis=None, dtype=np.int64)).to(device)
        tokens, positions, places = torch.split(joined, [each.size for each in arrays])
        counts = batch.loss_mask.sum(1).tolist()
        return cls(tokens.view(len(batch), -1), positions.view(len(batch), -1), places, counts)

    def __len__(self) -> int:
        """Return the number of sequences."""
        return len(self.tokens)

    @property
    def seq_len(self) -> int:
        """See `Batch`."""
        return self.tokens.shape[1] - 1

    @property
    def is_masked(self) -> bool:
        """See `Batch`."""
        return self.places is not None

    @property
    def n_targets(self) -> int:
        """See `Batch`."""
        return sum(self.counts) if self.is_masked else len(self) * self.seq_len

    def at_targets(self, values: Shaped[Tensor, "b t *rest"]) -> Tensor:
        """Return the values of the predictions that count, [1, m, ...]; for plain text, `values` as they are."""
        return values if self.places is None else values.flatten(0, 1).index_select(0, self.places)[None]

    def split(self, sizes: int | Sequence[int]) -> Iterator["DeviceBatch"]:
        """Yield consecutive sequences, as `torch.split` does."""
        bounds = [*range(0, len(self), sizes), len(self)] if isinstance(sizes, int) else [0, *accumulate(sizes)]
        before = [0, *accumulate(self.counts)]
        for first, end in pairwise(bounds):
            tokens = self.tokens[first:end]
            if self.positions is None or self.places is None:
                yield DeviceBatch(tokens)
            else:
                places = self.places[before[first] : before[end]] - first * self.seq_len
                yield DeviceBatch(tokens, self.positions[first:end], places, self.counts[first:end])
