"""Compute the inner products of n contributions, and the distances and norms of linear combinations of them.

Most robust rules (nearest-neighbour mixing, Krum, geometric median, centred clipping) return a linear combination of
the n gradients, and need only their distances and norms. So one pass over the contributions computes their Gram matrix
(`gram`). The rule then works on n x n numbers in float64. A second pass forms the weighted sum (`rules.weighted_mean`).

Letters: n contributions, d parameters, m linear combinations of the contributions.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

import numpy as np
import torch
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.model.flat_state import blocks, device_norm, device_of, sum_products
from fedgpt2.validator.aggregation.sparse import Row, Sparse, by_form, partial_grams, without_common_zeros

Float64 = NDArray[np.float64]

_IMPRECISE = 1e-30  # squared norms below this are imprecise in fp32


@dataclass(frozen=True)
class Mixtures:
    """m linear combinations y = mixing @ x of n contributions x, which are known only by their inner products.

    The inner products are those of z_i = x_i - r. The centre r is the origin or, if the x are nearly equal, one of
    them. This keeps distances precise: if the x differ by 1e-4 of their norm, squared distances computed from the
    origin in fp32 are wrong by a factor of 126; with one of the x as r, their relative error is 1e-5.
    """

    inner: Float64  # [n + 1, n + 1]: inner products of (r, z_1 ... z_n); z is 0 for the x that is r
    scales: Float64  # [n]: x_i is contribution i times scales[i]; powers of two that keep squares in fp32's range
    mixing: Float64  # [m, n]: the coefficients of the x in each y

    @property
    def m(self) -> int:
        """Number of linear combinations."""
        return len(self.mixing)

    def norms(self) -> Float64:
        """Compute the norm |y_i| of each linear combination, [m]."""
        return self._lengths(self.mixing)

    def distances(self) -> Float64:
        """Compute the distances |y_i - y_j| between the linear combinations, [m, m]; zero on the diagonal.

        First, the y with the median norm is subtracted from every y. If all y contain the same huge contribution, its
        coefficients then cancel before anything is squared.
        """
        middle = int(np.argsort(self.norms(), kind="stable")[(self.m - 1) // 2])
        about = _about(self.mixing - self.mixing[middle])
        products = about @ self.inner @ about.T
        squares = np.diagonal(products)
        apart = squares[:, None] + squares[None, :] - (products + products.T)
        np.fill_diagonal(apart, 0.0)
        distances: Float64 = np.sqrt(np.maximum(apart, 0.0))
        return distances

    def distances_to(self, weights: Float64) -> Float64:
        """Compute the distance of each y_i from the weighted sum of all y, [m]; `weights`: [m]."""
        return self._lengths(self.mixing - weights @ self.mixing)

    def length(self, weights: Float64) -> float:
        """Compute the norm of the weighted sum of all y; `weights`: [m]."""
        return float(self._lengths(weights[None, :] @ self.mixing)[0])

    def mixed(self, by: Float64) -> "Mixtures":
        """Return k linear combinations of the vectors y, with the coefficients `by`, [k, m]."""
        return Mixtures(self.inner, self.scales, by @ self.mixing)

    def scaled(self, by: Float64) -> "Mixtures":
        """Return the vectors y, each multiplied by its factor in `by`, [m]."""
        return Mixtures(self.inner, self.scales, by[:, None] * self.mixing)

    def _lengths(self, coefficients: Float64) -> Float64:
        """Compute the norms of k linear combinations of the x, [k]; `coefficients`: [k, n]."""
        about = _about(coefficients)
        squares = ((about @ self.inner) * about).sum(1)
        lengths: Float64 = np.sqrt(np.maximum(squares, 0.0))
        return lengths


def _about(coefficients: Float64) -> Float64:
    """Return the coefficients of r and z (see `Mixtures`) in a @ x = sum(a) r + a @ z; `coefficients`: a, [k, n]."""
    return np.concatenate([coefficients.sum(1, keepdims=True), coefficients], axis=1)


def median(values: Float64) -> Float64:
    """Compute the median along the last axis; no value may be NaN. For few values ten times faster than `np.median`."""
    ordered, n = np.sort(values, axis=-1), values.shape[-1]
    return np.asarray((ordered[..., (n - 1) // 2] + ordered[..., n // 2]) / 2)


_NORM_BLOCK = 1 << 18  # values whose squares `norm` sums in fp32
_LARGEST = 50  # rows with norms above 2^50 are scaled down, so that squares stay far below fp32's 2^128
_COMMON = 40  # all rows are scaled if their typical norm is outside 2^-40 to 2^40, so that fp32 squares keep precision
_DENSE_VALUES = 1 << 25  # of all rows together, where sparse rows are made dense part by part
_NEAR = 0.1  # if distances are below this fraction of the typical norm, a row becomes the centre r (see `Mixtures`)


def norm(row: Row) -> float:
    """Compute the Euclidean norm with relative error below 1e-5; NaN or infinite if a value is.

    Squares are summed in fp32 within a block and in float64 across blocks. If fp32 overflows or underflows, all is
    computed again in float64.
    """
    if isinstance(row, Sparse):
        return row.norm()
    if row.device.type != "cpu":
        return device_norm(row)
    parts = torch.split(row, _NORM_BLOCK)
    total = sum(float(torch.linalg.vector_norm(part)) ** 2 for part in parts)
    if not 1e-20 < total < 1e35:
        total = sum(float(torch.linalg.vector_norm(part, dtype=torch.float64)) ** 2 for part in parts)
    return float(np.sqrt(total))


def gram(rows: Sequence[Row], norms: Sequence[float]) -> Mixtures:
    """Compute the inner products of `rows`, given their `norms`. Each row is on the device or on the host.

    The first pass uses the origin as centre r (see `Mixtures`). If the rows turn out to be nearly equal, a second pass
    uses the row nearest to most others, so that distances keep a relative error of 1e-5. (The mean or a row of median
    norm would be cheaper to find, but hostile rows with flipped signs could make such a centre useless.)

    Raises ValueError if there is no row, the number of norms differs, or a norm or value is NaN or infinite.
    """
    lengths = np.asarray(norms, dtype=np.float64)
    if not len(rows) or len(rows) != len(lengths) or not np.isfinite(lengths).all():
        raise ValueError(f"need rows and a finite norm of each, got {len(rows)} rows and norms {list(norms)}")
    scales = _scales(lengths)
    mixtures = _unmixed(inner_products(rows, len(rows), scales), scales)
    spread = median(mixtures.distances())
    central = int(np.argmin(spread))
    if len(rows) == 1 or spread[central] >= _NEAR * median(lengths):
        return mixtures
    return _unmixed(_centred_products(rows, scales, central), scales, central)


def _scales(norms: Float64) -> Float64:
    """Return one factor per row, [n], each a power of two. Squares of the scaled values then stay in fp32's range."""
    exponents = np.frexp(norms)[1]
    typical = int(np.sort(exponents[norms > 0])[(np.count_nonzero(norms) - 1) // 2]) if norms.any() else 0
    common = 0 if abs(typical) <= _COMMON else -typical
    excess = np.maximum(0, exponents + common - _LARGEST)
    scales: Float64 = np.ldexp(1.0, np.clip(common - excess, -120, 120))
    return scales


def _unmixed(products: Float64, scales: Float64, centre: int | None = None) -> Mixtures:
    """Return `Mixtures` whose vectors y are the rows themselves; `products`: about the origin or the `centre`."""
    if not np.isfinite(products).all():
        raise ValueError("a row holds NaN or Inf although its norm is finite")
    inner = np.zeros((len(scales) + 1, len(scales) + 1))
    inner[1:, 1:] = products
    if centre is not None:
        inner[0, 1:] = inner[1:, 0] = products[centre]
        inner[centre + 1, :] = inner[:, centre + 1] = 0.0  # z of the row that is r
        inner[0, 0] = products[centre, centre]
    return Mixtures(inner, scales, np.diag(1.0 / scales))


def inner(rows: Sequence[Row], first: int) -> Float64:
    """Compute the inner products of `rows[:first]` with all rows, [first, len(rows)].

    Sums are in fp32 within a block and in float64 across blocks. If fp32 overflows or underflows, all is computed again
    in float64, on the CPU.
    """
    products = inner_products(rows, first)
    squares = np.diagonal(products)
    if np.isfinite(products).all() and ((squares >= _IMPRECISE) | (squares == 0.0)).all():
        return products
    return inner_products(rows, first, dtype=torch.float64)


def inner_products(
    rows: Sequence[Row], first: int, scales: Float64 | None = None, dtype: torch.dtype = torch.float32
) -> Float64:
    """Compute the inner products of `rows[:first]` with all rows, [first, n]; each row is multiplied by its scale.

    Sums are in `dtype` within a block, for sparse rows with different positions in fp32, and in float64 across blocks.
    """
    dense, sparse = by_form(without_common_zeros(rows))
    found = np.zeros((first, len(rows)))
    scales = np.ones(len(rows)) if scales is None else scales
    sparse = {i: row if scales[i] == 1.0 else row * float(scales[i]) for i, row in sparse.items()}
    if leading := [i for i in dense if i < first]:
        scaled = _scaled_blocks([*dense.values()], scales[[*dense]], dtype)
        products = (torch.bmm(block[:, : len(leading)].contiguous(), block.mT) for block in scaled)
        found[np.ix_(leading, [*dense])] = sum_products(products)
    if leading := [i for i in sparse if i < first]:
        among = sum_products(partial_grams([*sparse.values()], device_of(rows)))
        found[np.ix_(leading, [*sparse])] = ((among + among.T) / 2)[: len(leading)]
    for i, j in (pair for pair in product(dense, sparse) if min(pair) < first):
        value = sparse[j].dot(dense[i], float(scales[i]), dtype)
        found[i : i + 1, j] = found[j : j + 1, i] = value  # a slice beyond `first` is empty
    return found


def _centred_products(rows: Sequence[Row], scales: Float64, centre: int) -> Float64:
    """Compute Z Z^T, [n, n], the inner products of the differences of the scaled rows x_i from the row c, `centre`.

    The rows of Z are x_i - x_c. Row c would be zero, so it holds x_c instead. This avoids a further row for x_c (16
    rows multiply twice as fast as 17). Sparse rows are made dense for this, in parts: gradients on different text are
    never so nearly equal if only their largest values are sent.
    """
    size = max(1, _DENSE_VALUES // len(rows)) if by_form(rows)[1] else len(rows[0])
    parts = ([part.to_dense() for part in each] for each in zip(*(row.split(size) for row in rows), strict=True))
    centred = (_centred(block, centre) for each in parts for block in _scaled_blocks(each, scales))
    return sum_products(torch.bmm(block, block.mT) for block in centred)


def _centred(block: Tensor, centre: int) -> Tensor:
    block[:, :centre].sub_(block[:, centre : centre + 1])
    block[:, centre + 1 :].sub_(block[:, centre : centre + 1])
    return block


def _scaled_blocks(rows: Sequence[Tensor], scales: Float64, dtype: torch.dtype = torch.float32) -> Iterator[Tensor]:
    """Yield the `blocks` of the rows, which fit the cache, with each row multiplied by its scale."""
    factors = None if (scales == 1.0).all() else torch.from_numpy(scales).float()[:, None]
    for block in blocks(rows, dtype):
        if factors is not None:
            factors = factors.to(block.device)
            block *= factors
        yield block
