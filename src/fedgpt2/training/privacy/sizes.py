"""How large a site's units are, as histograms that take noise. They stay at home, and decide its deadlines."""

from collections.abc import Sequence

import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from fedgpt2.data.packing.examples import Example

EDGES = 2.0 ** np.arange(14)
CELLS = 3 * len(EDGES) + 1  # the units by their rows, by their tokens and by their targets; and the held-out ones
SENSITIVITY = 2.0  # a marked copy of a record takes it out of the three histograms, and adds it to the held-out ones


class Sizes(Struct, frozen=True):
    """The sum of `cells_of` over a site's units, times their `weight`, with noise of the standard `deviation`."""

    cells: list[float]
    deviation: float
    weight: float


def cells_of(rows: Sequence[Example], *, is_held_out: bool) -> NDArray[np.float64]:
    """Return what a unit adds to the cells. In each histogram, it divides 1 between the two edges around its size."""
    cells = np.zeros(CELLS)
    cells[-1] = is_held_out
    sizes = len(rows), sum(len(row) - 1 for row in rows), sum(int(row.learnt.sum()) for row in rows)
    for number, size in enumerate(() if is_held_out else sizes):
        low, share = divmod(np.interp(size, EDGES, range(len(EDGES))), 1)
        first = number * len(EDGES) + int(low)
        cells[first : first + 2] += 1 - share, share
    return cells
