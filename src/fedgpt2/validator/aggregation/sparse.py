"""Contributions of which only the values that were sent are kept, and the arithmetic on them.

A `Row` is a contribution in either form. `Sparse` and `SparseMatrix` have the names of a tensor's methods, so most code
need not know which form it has; `by_form` serves the rest. The cost of a method follows the number of entries, unless
it returns a dense tensor.

Every sum has a fixed order. Where several entries go into one sum, `embedding_bag` adds them, because `scatter_add` and
its relatives would use atomic operations on a GPU.

Letters: n rows of d parameters, k entries; a matrix has r rows and w columns.
"""

from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from jaxtyping import Float32, Int32
from torch import Tensor
from torch.nn.functional import embedding_bag

from fedgpt2.model.flat_state import FlatState

_TABLE = 1 << 22  # values of the table in `partial_grams`: 16 MiB, which stay in the CPU's cache; elsewhere at least d
_AT_ONCE = 64  # parts into which a row is cut by one call
_BAG = 256  # most products in one sum of fp32


@dataclass(frozen=True, eq=False)
class Sparse:
    """A vector of `size` values, below 2^31, that are zero except at the `positions`, which ascend strictly."""

    positions: Int32[Tensor, " k"]
    values: Float32[Tensor, " k"]
    size: int

    def __len__(self) -> int:
        """Return d."""
        return self.size

    def __mul__(self, factor: float) -> "Sparse":
        """Return a multiple."""
        return replace(self, values=self.values * factor)

    @property
    def device(self) -> torch.device:
        """The device of the entries."""
        return self.values.device

    def to(self, device: torch.device) -> "Sparse":
        """Return this vector on `device`."""
        return Sparse(self.positions.to(device), self.values.to(device), self.size)

    def to_dense(self) -> Float32[Tensor, " d"]:
        """Return all values, in a new tensor."""
        return self.values.new_zeros(self.size).index_copy_(0, self.positions.long(), self.values)

    def split(self, size: int) -> Iterator["Sparse"]:
        """Yield consecutive parts of `size` values; the last may be shorter."""
        edges = [*range(0, self.size, size), self.size]
        return map(self.parts(edges), range(len(edges) - 1))

    def parts(self, edges: Sequence[int]) -> Callable[[int], "Sparse"]:
        """Return a function from i to the values `edges[i]:edges[i + 1]`; it does not wait for the device."""
        bounds = self.entries_before(edges)

        def part(i: int) -> Sparse:
            entries = slice(bounds[i], bounds[i + 1])
            return Sparse(self.positions[entries] - edges[i], self.values[entries], edges[i + 1] - edges[i])

        return part

    def entries_before(self, edges: Sequence[int]) -> list[int]:
        """Count the entries before each of the positions `edges`."""
        wanted = torch.tensor(edges, dtype=torch.int32, device=self.device)
        counts: list[int] = torch.searchsorted(self.positions, wanted).tolist()
        return counts

    def norm(self) -> float:
        """Compute the Euclidean norm; it is finite if and only if all values are."""
        return FlatState({"values": (len(self.values),)}, self.values).norm() if len(self.values) else 0.0

    def dot(self, dense: Float32[Tensor, " d"], scale: float, dtype: torch.dtype) -> float:
        """Compute the inner product with `scale` times `dense`, on its device; in float64 on the CPU."""
        device = torch.device("cpu") if dtype == torch.float64 else dense.device
        opposite = dense.index_select(0, self.positions.to(dense.device)).to(device).to(dtype)
        return float(opposite.mul_(scale).mul_(self.values.to(device)).sum())

    def add_to(self, out: Float32[Tensor, " d"], weight: float) -> None:
        """Add `weight` times this vector to `out`. No position occurs twice, so the order of additions is fixed."""
        out.index_add_(0, self.positions.to(out.device), self.values.to(out.device), alpha=weight)

    def folded(self, width: int) -> Float32[Tensor, " w"]:
        """Return for each j below `width`, at most 32,767, the sum of the values j, j + width, j + 2 width, ..."""
        columns, order = (self.positions % width).short().sort(stable=True)
        firsts = torch.searchsorted(columns, torch.arange(width, dtype=torch.int16, device=self.device))
        return embedding_bag(order, self.values[:, None], firsts, mode="sum")[:, 0]


@dataclass(frozen=True, eq=False)
class SparseMatrix:
    """A matrix with `width` columns, whose rows follow each other in `flat`."""

    flat: Sparse
    width: int

    def __len__(self) -> int:
        """Return r."""
        return len(self.flat) // self.width

    def __getitem__(self, rows: slice) -> Float32[Tensor, "_ w"]:
        """Return some rows as a dense tensor."""
        chosen = torch.arange(len(self), device=self.device)[rows]
        places = chosen.new_full((len(self),), len(chosen))  # the entries of all other rows go to a spare one
        places.index_copy_(0, chosen, torch.arange(len(chosen), device=self.device))
        positions, dense = self.flat.positions, self.flat.values.new_zeros(len(chosen) + 1, self.width)
        targets = places.index_select(0, positions // self.width) * self.width + positions % self.width
        dense.view(-1).index_copy_(0, targets, self.flat.values)
        return dense[:-1]

    def __matmul__(self, vector: Float32[Tensor, " w"]) -> Float32[Tensor, " r"]:
        """Return the inner product of each row with `vector`."""
        return self.row_sums(self.flat.values * vector.index_select(0, self.flat.positions % self.width))

    @property
    def device(self) -> torch.device:
        """The device of the entries."""
        return self.flat.device

    def row_sums(self, terms: Float32[Tensor, " k"]) -> Float32[Tensor, " r"]:
        """Sum `terms`, one for each entry, over each row."""
        starts = torch.arange(0, len(self.flat), self.width, dtype=torch.int32, device=self.device)
        each, firsts = torch.arange(len(terms), device=self.device), torch.searchsorted(self.flat.positions, starts)
        return embedding_bag(each, terms[:, None], firsts, mode="sum")[:, 0]


Row = Float32[Tensor, " d"] | Sparse
Matrix = Float32[Tensor, "r w"] | SparseMatrix


def by_form(rows: Sequence[Row]) -> tuple[dict[int, Tensor], dict[int, Sparse]]:
    """Return the dense rows and the sparse ones, each by their index."""
    dense = {i: row for i, row in enumerate(rows) if not isinstance(row, Sparse)}
    return dense, {i: row for i, row in enumerate(rows) if isinstance(row, Sparse)}


def without_common_zeros(rows: Sequence[Row]) -> Sequence[Row]:
    """Return rows with the same inner products: only their entries, if all have the same positions, as fragments do.

    Rows on a GPU stay as they are, because the comparison would wait for it.
    """
    dense, sparse = by_form(rows)
    if dense or any(row.device.type != "cpu" for row in rows):
        return rows
    positions = sparse[0].positions
    if len(positions) and all(torch.equal(row.positions, positions) for row in sparse.values()):
        return [row.values for row in sparse.values()]
    return rows


def parts(values: Row, edges: Sequence[int]) -> Callable[[int], Row]:
    """Return a function from i to `values[edges[i]:edges[i + 1]]`."""
    return values.parts(edges) if isinstance(values, Sparse) else lambda i: values[edges[i] : edges[i + 1]]


def matrix(values: Row, width: int) -> Matrix:
    """View `values` as a matrix with `width` columns."""
    return SparseMatrix(values, width) if isinstance(values, Sparse) else values.view(-1, width)


def row_norms(rows: Matrix) -> Float32[Tensor, " r"]:
    """Compute the Euclidean norm of each row."""
    if isinstance(rows, SparseMatrix):
        return rows.row_sums(rows.flat.values.square()).sqrt()
    norms: Tensor = torch.linalg.vector_norm(rows, dim=1)
    return norms


def partial_grams(rows: Sequence[Sparse], device: torch.device) -> Iterator[Float32[Tensor, "_ n n"]]:
    """Yield matrices on `device` whose sum holds the inner products of all `rows`; see `flat_state.sum_products`.

    For one range of positions at a time, the entries of all rows are written into a table [positions, n] of zeros.
    Each entry then adds its value times its line of the table to its row's products, and is erased. So each entry
    takes one operation on n values, wherever the entries of the other rows are.
    """
    n, size = len(rows), len(rows[0])
    length = min(size, max(1, (_TABLE if device.type == "cpu" else max(_TABLE, size)) // n))
    table, edges = torch.zeros(length, n, device=device), [*range(0, size, length), size]
    bounds = [row.entries_before(edges) for row in rows]
    positions = zip(*(_parts(row.positions, cuts, device) for row, cuts in zip(rows, bounds, strict=True)), strict=True)
    sent = zip(*(_parts(row.values, cuts, device) for row, cuts in zip(rows, bounds, strict=True)), strict=True)
    for start, sizes, where, what in zip(edges[:-1], np.diff(bounds).T.copy(), positions, sent, strict=True):
        lines, values, counts = torch.cat(where).sub_(start), torch.cat(what), torch.from_numpy(sizes).to(device)
        cells = torch.repeat_interleave(counts, output_size=len(lines)).add_(lines, alpha=n)
        table.view(-1).index_copy_(0, cells, values)
        bags = _bags(counts, 1 + int(sizes.max()) // _BAG)
        yield embedding_bag(lines, table, bags, mode="sum", per_sample_weights=values).view(n, -1, n).transpose(0, 1)
        table.view(-1).index_fill_(0, cells, 0.0)


def _parts(tensor: Tensor, bounds: Sequence[int], device: torch.device) -> Iterator[Tensor]:
    """Yield the parts of `tensor` between its `bounds`, each on `device`."""
    for first in range(0, len(bounds) - 1, _AT_ONCE):
        cuts = bounds[first : first + _AT_ONCE + 1]
        parts = torch.split(tensor[cuts[0] : cuts[-1]], np.diff(cuts).tolist())
        yield from parts if tensor.device == device else (part.to(device) for part in parts)


def _bags(counts: Tensor, each: int) -> Int32[Tensor, " _"]:
    """Return where the parts begin if consecutive runs of `counts` entries are cut into `each` equal parts."""
    within = counts[:, None] * torch.arange(each, device=counts.device) // each
    return (within + (counts.cumsum(0) - counts)[:, None]).view(-1).int()
