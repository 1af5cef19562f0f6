"""Match the gradients of single spans of text against a contribution, in whitened coordinates.

All gradients on real text share a few large directions, which hide what is particular to one span. So the factors a
and d of each token's gradient (`model.factors`) are whitened by their covariances, as in K-FAC (Martens and Grosse,
"Optimizing Neural Networks with Kronecker-factored Approximate Curvature", 2015, https://arxiv.org/abs/1503.05671).
The contribution X gets the same coordinates, and is then orthogonalised, which removes its scale and most of what its
optimizer did. A span's match is the sum of a^T X d over its tokens and the matrices, divided by the span's norm.

The larger an order, the more its strongest directions consist of what all text has in common. Muting them multiplies
each singular value by (1 + s² / (c m²))^-4, where s is its size before, m the mean size, and c = 1/2.

Letters: m tokens, k spans of s tokens, i inputs and o outputs of a matrix.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import torch
from jaxtyping import Float32, Int64
from torch import Tensor

from fedgpt2.model.gradient_factors import Factors
from fedgpt2.training.optim.optimizers import orthogonalise

_TINY = 1e-30
_MUTED_FROM, _MUTINGS = 0.5, 4  # c, and the power
_DEVICE_VALUES = 8 * 768 * 3072  # of the matrices that a GPU orthogonalises at once, for fewer kernel launches


@dataclass(frozen=True)
class Whitened:
    """The decorrelated inputs (`read`) and output gradients (`error`) of a weight matrix, with a row for each token.

    `left` and `right` are the linear maps that have decorrelated them.
    """

    read: Float32[Tensor, "m i"]
    error: Float32[Tensor, "m o"]
    left: Float32[Tensor, "i i"]
    right: Float32[Tensor, "o o"]


@dataclass(frozen=True)
class Query:
    """A contribution, and the tokens to match against it."""

    sent: Mapping[str, Tensor]  # its matrices by name
    rows: Int64[Tensor, " _"]  # indices of the tokens in `Whitened.read` and `error`
    muted: bool = False  # whether its strongest directions are damped, see above


def whiten(factors: Factors, damping: float) -> Whitened:
    """Decorrelate the `factors` of a weight matrix: its inputs and its output gradients, with a row for each token.

    `damping`, times the mean eigenvalue, is added to the diagonal of each covariance.
    """
    read, error = (each / each.square().mean().sqrt().clamp(min=_TINY) for each in factors)
    left = _inverse_root(read, damping)
    right = _inverse_root(error, damping)
    return Whitened(read @ left.T, error @ right.T, left, right)


def _inverse_root(values: Float32[Tensor, "m i"], damping: float) -> Float32[Tensor, "i i"]:
    """Return L^-1, where L L^T is the damped covariance of `values`."""
    identity = torch.eye(values.shape[1], device=values.device)
    lower, _ = torch.linalg.cholesky_ex(torch.addmm(identity, values.T, values, beta=damping, alpha=1 / len(values)))
    root: Tensor = torch.linalg.solve_triangular(lower, identity, upper=False)
    return root


def token_squares(matrices: Mapping[str, Whitened]) -> Float32[Tensor, " m"]:
    """Return the squared norm of each token's whitened gradient, over all `matrices`."""
    return torch.stack([each.read.square().sum(1) * each.error.square().sum(1) for each in matrices.values()]).sum(0)


def token_matches(matrices: Mapping[str, Whitened], queries: Sequence[Query]) -> list[Float32[Tensor, " _"]]:
    """Return for each query the inner products of its contribution with the whitened gradient of each chosen token.

    The contribution's matrices are whitened and orthogonalised first, so its scale does not affect the result.
    """
    device = queries[0].rows.device
    largest = max(len(each.left) * len(each.right) for each in matrices.values())
    size = 1 if device.type == "cpu" else max(1, _DEVICE_VALUES // largest)
    found: list[Tensor] = []
    for some in (queries[first : first + size] for first in range(0, len(queries), size)):
        matches = [_matches(each, name, some) for name, each in matrices.items()]
        found += [torch.stack(own).sum(0) for own in zip(*matches, strict=True)]
    return found


def _matches(factors: Whitened, name: str, queries: Sequence[Query]) -> list[Float32[Tensor, " _"]]:
    """Return for each query the inner products of its matrix `name` with each chosen token's gradient of that matrix.

    Both are in the whitened coordinates of `factors`, and the query's matrix is orthogonalised first.
    """
    values = torch.stack([query.sent[name].to(query.rows.device) for query in queries])
    whites = factors.left @ (values / values.abs().amax((1, 2), keepdim=True).clamp(min=_TINY)) @ factors.right.T
    units = orthogonalise(whites, "fp32") * max(whites.shape[1:]) ** 0.5  # entries of size 1
    matches = []
    for query, white, whole in zip(queries, whites, units, strict=True):
        unit = whole
        if query.muted:
            unit = _muted(white, unit) if len(unit) <= unit.shape[1] else _muted(white.T, unit.T).T
        read = factors.read.index_select(0, query.rows)
        error = factors.error.index_select(0, query.rows)
        matches.append(((read @ unit) * error if len(unit) >= unit.shape[1] else (error @ unit.T) * read).sum(1))
    return matches


def _muted(white: Float32[Tensor, "i o"], unit: Float32[Tensor, "i o"]) -> Float32[Tensor, "i o"]:
    """Return `unit`, damped along the large singular directions of `white` and rescaled to a mean square of 1.

    `white`: a whitened matrix of a contribution, with no more rows than columns.
    `unit`: the same matrix, orthogonalised.
    """
    mean = (white * unit).sum() / unit.square().sum().clamp(min=_TINY) * unit.shape[1] ** 0.5
    root = _inverse_root(white.T / mean.clamp(min=_TINY) * unit.shape[1] ** 0.5, _MUTED_FROM)
    muted: Tensor = torch.linalg.matrix_power(root.T @ root, _MUTINGS) @ unit
    return muted / muted.square().mean().sqrt().clamp(min=_TINY)
