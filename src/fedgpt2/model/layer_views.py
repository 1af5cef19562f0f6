"""Address the same tensor of all layers as one, so that a GPU treats them in one kernel, and nothing is stacked.

Layers of equal size lie one after the other in a `FlatState`, so their tensors of one name are evenly spaced.
"""

from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from jaxtyping import Float
from torch import Tensor

from fedgpt2.model.flat_state import FlatState


class Series(NamedTuple):
    """k tensors of one shape that are evenly spaced in a flat buffer."""

    members: slice  # their places in the list that `in_series` has divided
    size: tuple[int, ...]  # k, and then their shape
    stride: tuple[int, ...]
    offset: int

    def view(self, state: FlatState) -> Float[Tensor, "k ..."]:
        """Return the tensors in any `state` of the same model, without a copy."""
        return state.flat.as_strided(self.size, self.stride, state.flat.storage_offset() + self.offset)


def in_series(views: Sequence[Tensor], state: FlatState) -> list[Series]:
    """Divide `views` of `state` into the fewest series that take turns. They have one shape, and ascending places."""
    count = len(views)
    period = next(n for n in range(1, count + 1) if all(_is_even(views[first::n]) for first in range(n)))
    series = []
    for first in range(period):
        members = slice(first, None, period)
        one, *others = views[members]
        gap = others[0].storage_offset() - one.storage_offset() if others else one.numel()
        offset = one.storage_offset() - state.flat.storage_offset()
        series.append(Series(members, (1 + len(others), *one.shape), (int(gap), *one.stride()), int(offset)))
    return series


def _is_even(views: Sequence[Tensor]) -> bool:
    gaps = {second.storage_offset() - first.storage_offset() for first, second in pairwise(views)}
    return len(gaps) <= 1 and len({each.stride() for each in views}) == 1
