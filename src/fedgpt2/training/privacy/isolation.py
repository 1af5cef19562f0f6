"""Compute many rows in one pass, so that no bit of a row's result depends on its place or on the other rows.

Kernels round differently at the end of a vector, at the border between two threads, and for other sizes. One more row
moves all others, and a host can choose weights that blow such a difference up to a whole gradient. Trying the host's
model proves nothing, because it can hide the effect from any trial. So each operation is judged by its kind alone:

    exact      copies, and arithmetic with one rounding, give the same bits anywhere, and run on all rows at once
    products   if wide, share their kernel once values of our own show that it rounds alike in every place and size
    the rest   runs on one row at a time, or raises `NotApart` if it is not known where its rows are

On CUDA, all passes of a length have the same size, and so the same kernels. More can then run on all rows at once:
pointwise operations if each row fills whole blocks of threads, reductions if all rows are aligned alike, and narrow or
batched products after a trial.

Fused attention is refused too. CUDA's kernels add in a varying order, and one of them assumes the layout in which it
wrote its output: once the rows are joined, its backward pass would read the next row.

Letters in shapes: m lines, which are the tokens of all rows, k terms of a sum, n outputs.
"""

import math
from collections.abc import Mapping, Sequence
from functools import cache
from typing import Any, NamedTuple

import blake3
import numpy as np
import torch
import torch.nn.functional as F
from jaxtyping import Float
from torch import Tensor
from torch._ops import OpOverload

from fedgpt2.model.attention import Unfused

_ALIGNMENT = 64  # bytes; some kernels treat the values before an aligned address otherwise
_GPU_ALIGNMENT = 256  # cuBLAS chooses its kernel by the addresses, and tells them apart up to this
_VECTOR_BYTES = 64  # no kernel of a GPU reads more with one instruction
_BLOCK_VALUES = 2048  # each block of threads of a pointwise kernel computes a number of values that divides this
_LEAST_TERMS = 8  # with fewer, or with one output, a trial cannot show the order of the additions
_WIDE = 64  # terms and outputs; narrower products get special kernels, and have too few values for a trial
_SAMPLES = 61  # different columns of a made-up matrix
_TILE = 16  # outputs; if some are left over, they may get a kernel of their own, which needs as many trials
# fmt: off
_EXACT = {
    "add", "sub", "mul", "div", "neg", "max", "amax", "where", "masked_fill", "tril", "triu",
    "eq", "ne", "lt", "le", "gt", "ge", "all", "bitwise_and", "bitwise_not", "_local_scalar_dense",
    "clone", "copy", "_to_copy", "_unsafe_view", "cat", "stack", "constant_pad_nd", "slice_backward", "select_backward",
    "embedding", "gather", "index_select", "index_add", "scatter_add",  # no value is added to twice
    "arange", "scalar_tensor", "fill", "zero", "zeros", "zeros_like", "new_zeros", "ones", "ones_like", "new_ones",
    "full", "full_like", "new_full", "empty", "empty_like", "new_empty", "dequantize_4bit",
}
_ROW_BY_ROW = {
    "bmm", "softmax", "_softmax", "_safe_softmax", "_softmax_backward_data",
    "native_layer_norm", "native_layer_norm_backward",
}
# fmt: on


class NotApart(RuntimeError):
    """An operation could let one row change the result of another."""


class RowsApart(Unfused):
    """A context in which each row is computed as in any other pass of up to `full` rows. Raises NotApart.

    `rows`: along the first dimension of the tensors; at least 2, because torch lays a single row out otherwise.
    On CUDA, they must be `full`.
    `length`: the lines that each row has in a matrix product.
    """

    def __init__(self, rows: int, length: int, full: int) -> None:
        super().__init__()  # type: ignore[no-untyped-call]
        self._rows = rows
        self._length = length
        self._lines = full * length

    def __torch_dispatch__(
        self, func: OpOverload, types: object, args: Sequence[Any] = (), kwargs: Mapping[str, Any] | None = None
    ) -> Any:  # noqa: ANN401  (whatever the operation returns)
        """Run one operation in the way that its kind needs."""
        kwargs = kwargs or {}
        name = func.overloadpacket.__name__.removesuffix("_")
        if _is_exact(func, name, args, kwargs):
            return func(*args, **kwargs)
        if name == "mm":
            return self._product(*args, **kwargs)
        if name == "addmm" and args[0].ndim == 1 and not kwargs:
            return self._product(args[1], args[2], bias=args[0])
        if not _has_rows_first(func, name, args):
            raise NotApart(f"{func} is not known to keep rows apart")
        tensors = [each for each in (*args, *kwargs.values()) if isinstance(each, Tensor)]
        if not any(each.is_cuda for each in tensors):
            return self._row_by_row(func, args, kwargs)
        if self._rows * self._length != self._lines:
            raise NotApart("a pass on CUDA is not full")
        if func is torch.ops.aten.bmm.default:
            return self._products(*args)
        if torch.Tag.pointwise in func.tags:
            is_alike = _has_no_sum(name, args) or self._fills_blocks(tensors)
        else:
            is_alike = name != "bmm" and all(map(self._is_aligned_alike, tensors))
        return func(*args, **kwargs) if is_alike else self._row_by_row(func, args, kwargs)

    def _fills_blocks(self, tensors: Sequence[Tensor]) -> bool:
        """Whether a value meets the same instructions in each row. A kernel has several copies of its function."""
        values = math.prod(np.broadcast_shapes(*(each.shape for each in tensors)))
        return not values % (self._rows * _BLOCK_VALUES)

    def _is_aligned_alike(self, tensor: Tensor) -> bool:
        """Whether all rows of a tensor begin at the same place within a vector."""
        entries = len(tensor) // self._rows if tensor.ndim > 1 else 0
        return not (entries and entries * tensor.stride(0) * tensor.itemsize % _VECTOR_BYTES)

    def _products(self, left: Float[Tensor, "b m k"], right: Float[Tensor, "b k n"]) -> Float[Tensor, "b m n"]:
        """Multiply pairs of matrices on CUDA."""
        (left,), (right,) = _aligned([left]), _aligned([right])
        if _pairs_round_alike(_Layout.of(left), _Layout.of(right)):
            return torch.bmm(left, right)
        products: Tensor = self._row_by_row(torch.ops.aten.bmm.default, (left, right), {})
        return products

    def _product(
        self,
        left: Float[Tensor, "m k"],
        right: Float[Tensor, "k n"],
        bias: Float[Tensor, " n"] | None = None,
        out: Float[Tensor, "m n"] | None = None,
    ) -> Float[Tensor, "m n"]:
        if len(left) != self._rows * self._length:
            raise NotApart(f"a product has {len(left)} lines, which are not those of the rows")
        left = left.contiguous()
        if left.is_cuda and min(right.shape) < _WIDE and len(left) == self._lines:
            pairs = left.view(self._rows, self._length, -1), right.expand(self._rows, -1, -1)
            product = self._products(*pairs).flatten(0, 1)
            product = product if bias is None else product + bias
            return product if out is None else out.copy_(product)
        kernel = _Kernel(right.shape, right.stride(), right.dtype, right.device, bias is not None)
        threads = torch.get_num_threads()
        standard = _rounding(kernel, self._lines, threads) if min(right.shape) >= _WIDE else None
        if standard is None:  # a copy is aligned, and a kernel that reads beyond its end does not find the next row
            rows = torch.split(left, self._length)
            return torch.cat([_multiply(row.clone(), right, bias) for row in rows], out=out)
        if _rounding(kernel, len(left), threads) == standard:
            return _multiply(left, right, bias, out)
        product = _multiply(F.pad(left, (0, 0, 0, self._lines - len(left))), right, bias)[: len(left)]
        return product if out is None else out.copy_(product)

    def _row_by_row(self, func: OpOverload, args: Sequence[Any], kwargs: Mapping[str, Any]) -> Any:  # noqa: ANN401
        first = next(each for each in args if isinstance(each, Tensor))
        if first.ndim < 2:  # a constant of the model
            return func(*args, **kwargs)
        size = max(1, len(first) // self._rows)  # a row may have several entries, such as one for each head

        def parts(value: object) -> Sequence[object]:
            if isinstance(value, Tensor) and value.ndim > 1 and len(value) == len(first):
                return _aligned(torch.split(value, size))
            return [value] * math.ceil(len(first) / size)

        results = [
            func(*row[: len(args)], **dict(zip(kwargs, row[len(args) :], strict=True)))
            for row in zip(*map(parts, [*args, *kwargs.values()]), strict=True)
        ]
        if func._schema.is_mutable:
            return kwargs.get("out", first).copy_(torch.cat(results))
        return _joined(results) if isinstance(results[0], Tensor) else tuple(map(_joined, zip(*results, strict=True)))


def _is_exact(func: OpOverload, name: str, args: Sequence[Any], kwargs: Mapping[str, Any]) -> bool:
    if name == "pow":
        return isinstance(args[1], int | float) and args[1] in (1, 2)
    if name == "cumsum":
        return not args[0].is_floating_point()
    is_loss = func is torch.ops.aten.sum.default  # no gradient depends on its value
    return func.is_view or is_loss or (name in _EXACT and kwargs.get("alpha", 1) == 1)


def _has_no_sum(name: str, args: Sequence[Any]) -> bool:
    """Whether a pointwise function leaves CUDA's compiler no sum to fuse with a product, so that its copies agree."""
    return name in ("rsqrt", "log") or (name == "pow" and isinstance(args[1], int | float) and args[1] == 3)


def _has_rows_first(func: OpOverload, name: str, args: Sequence[Any]) -> bool:
    """Whether an operation treats each entry of the first dimension by itself."""
    if name in ("sum", "mean"):
        return len(args) > 1 and bool(args[1]) and all(dimension % args[0].ndim for dimension in args[1])
    return name in _ROW_BY_ROW or torch.Tag.pointwise in func.tags


def _aligned(parts: Sequence[Tensor]) -> Sequence[Tensor]:
    """Return the `parts` of a tensor without gaps and at aligned addresses."""
    is_dense = torch.ops.aten.is_non_overlapping_and_dense(parts[0])
    return parts if is_dense and all(map(_is_aligned, parts)) else [part.clone() for part in parts]


def _is_aligned(part: Tensor) -> bool:
    if part.device.type == "cpu":
        return not part.data_ptr() % _ALIGNMENT
    return not part.storage_offset() * part.itemsize % _GPU_ALIGNMENT  # each allocation on a GPU is aligned


def _joined(parts: Sequence[Any]) -> Any:  # noqa: ANN401
    return torch.cat(list(parts)) if isinstance(parts[0], Tensor) and parts[0].ndim > 1 else parts[0]


def _multiply(left: Tensor, right: Tensor, bias: Tensor | None, out: Tensor | None = None) -> Tensor:
    return torch.mm(left, right, out=out) if bias is None else torch.addmm(bias, left, right)


class _Kernel(NamedTuple):
    """What decides how a product is computed, beside lines and threads: its right matrix, without the values."""

    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device
    has_bias: bool


@cache
def _rounding(kernel: _Kernel, lines: int, _threads: int) -> bytes | None:
    """Return what a product makes of a line whose terms cancel; None unless that is the same in each of its `lines`.

    The result is nothing but rounding errors, so it shows the order of the additions even in 16 bits. Each line is
    tried between lines of NaN, because a kernel might read beyond a line's end, and multiply that by 0.
    """
    trials, right, bias = _cancelling(kernel, count=_TILE if kernel.shape[1] % _TILE else 1)
    wanted = []
    for line in trials:
        results = []
        for parity in range(2):
            left = line.new_full((lines, len(line)), math.nan)
            left[parity::2] = line
            results.append(_multiply(left, right, bias)[parity::2])
        wanted.append(results[0][0].clone())
        if not all(bool((result == wanted[-1]).all()) for result in results):
            return None
    return blake3.blake3(torch.cat(wanted).float().cpu().numpy().tobytes()).digest()


class _Layout(NamedTuple):
    """A tensor without its values."""

    shape: torch.Size
    strides: tuple[int, ...]
    dtype: torch.dtype
    device: torch.device

    @classmethod
    def of(cls, tensor: Tensor) -> "_Layout":
        return cls(tensor.shape, tensor.stride(), tensor.dtype, tensor.device)

    def of_nan(self) -> Tensor:
        return torch.empty_strided(self.shape, self.strides, dtype=self.dtype, device=self.device).fill_(math.nan)


@cache
def _pairs_round_alike(left: _Layout, right: _Layout) -> bool:
    """Whether a batched product makes the same of cancelling terms in each place, between pairs of NaN."""
    if right.shape[1] < _LEAST_TERMS or right.shape[2] == 1:
        return False
    kernel = _Kernel(right.shape[1:], (right.shape[2], 1), right.dtype, right.device, has_bias=False)
    lines, matrix, _ = _cancelling(kernel, count=left.shape[1])
    results = []
    for parity in range(2):
        lefts, rights = left.of_nan(), right.of_nan()
        lefts[parity::2] = lines
        rights[parity::2] = matrix
        results.append(torch.bmm(lefts, rights)[parity::2])
    return bool((torch.cat(results) == results[0][0]).all())


def _cancelling(
    kernel: _Kernel, count: int
) -> tuple[Float[Tensor, "count k"], Float[Tensor, "k n"], Float[Tensor, " n"] | None]:
    """Return lines, a matrix and a small bias. The terms of their products have many sizes, and cancel in pairs."""
    terms, outputs = kernel.shape
    draw = torch.Generator().manual_seed(0)
    lines = torch.randn(count, terms, generator=draw)
    columns = torch.randn(terms, _SAMPLES, generator=draw)
    columns *= 2.0 ** torch.randint(-12, 12, columns.shape, generator=draw)
    order = torch.randperm(terms, generator=draw)
    columns[order[-1]] *= 2.0**-20  # among an odd number of terms, this one has no partner
    ones, partners = order[: terms // 2], order[terms // 2 : terms // 2 * 2]
    columns[ones] = -columns[partners]
    lines[:, ones] = lines[:, partners]

    right = torch.empty_strided(kernel.shape, kernel.strides, dtype=kernel.dtype, device=kernel.device)
    for block in torch.split(right, _SAMPLES, 1):
        block.copy_(columns[:, : block.shape[1]])
    bias = 2.0**-12 * torch.randn(outputs, generator=draw)
    right[:, 0] = bias[0] = 0.0
    right[-1, 0] = 2.0**-130  # some kernels take a subnormal number for 0
    return lines.to(right), right, bias.to(right) if kernel.has_bias else None
