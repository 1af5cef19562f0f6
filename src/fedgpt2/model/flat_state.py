"""Keep all parameters of a model in one contiguous fp32 buffer, with a named view of each.

The buffer has the layout in which weights and gradients are sent: little-endian fp32 tensors in ASCII name order. So a
buffer on a CPU is sent and received without a copy.

Letters in shapes: n vectors of d parameters, divided into c pieces of p values.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from math import frexp, isfinite, prod
from types import MappingProxyType
from typing import Any, Protocol, runtime_checkable

import numpy as np
import torch
from jaxtyping import Float
from numpy.typing import NDArray
from torch import Tensor

from fedgpt2.types import Schema

_BLOCK_VALUES = 1 << 21  # values of a block, all vectors together: 8 MiB, which stay in the CPU's cache
_DEVICE_VALUES = 1 << 25  # the same on other devices: 128 MiB, for fewer kernel launches
_MIN_PIECES = 2  # fewest pieces of each vector in a block, however many vectors there are
_PIECE = 1 << 12  # values per piece; an fp32 dot product of this length has a relative error of about 1e-7


@runtime_checkable
class _Placed(Protocol):
    @property
    def device(self) -> torch.device: ...


def device_of(vectors: Sequence[_Placed]) -> torch.device:
    """Return the device on which to compute with `vectors`: the CPU only if all of them are there."""
    return next((vector.device for vector in vectors if vector.device.type != "cpu"), torch.device("cpu"))


def blocks(
    vectors: Sequence[Float[Tensor, " d"]], dtype: torch.dtype = torch.float32
) -> Iterator[Float[Tensor, "c n p"]]:
    """Cut n equally long vectors into pieces of p = 4,096 values; yield blocks [c, n, p] with c pieces of each vector.

    Values left over at the end form a smaller last block. Blocks are copies, so the caller may write to them; each one
    reuses the memory of the previous one. With oneDNN, matrix products are twice as fast for blocks as for vectors that
    are not adjacent in memory.

    Blocks are on `device_of(vectors)`; blocks of float64, which not every device has, are on the CPU.
    """
    device = torch.device("cpu") if dtype == torch.float64 else device_of(vectors)
    values = _BLOCK_VALUES if device.type == "cpu" else _DEVICE_VALUES
    n, pieces = len(vectors), vectors[0].numel() // _PIECE
    most = min(pieces, max(_MIN_PIECES, values // n // _PIECE))
    whole = [vector[: pieces * _PIECE].view(pieces, _PIECE) for vector in vectors]
    buffer = torch.empty(most, n, _PIECE, dtype=dtype, device=device)
    for first in range(0, pieces, max(1, most)):
        parts = [vector[first : first + most].to(device) for vector in whole]
        yield torch.stack(parts, 1, out=buffer[: len(parts[0])])
    rest = [vector[pieces * _PIECE :].to(device) for vector in vectors]
    if len(rest[0]):
        yield torch.stack(rest)[None].to(dtype)


def sum_products(products: Iterable[Float[Tensor, "c m n"]]) -> NDArray[np.float64]:
    """Sum the products of all pieces of all blocks, [m, n], in float64.

    A device first sums the pieces of each block in fp32, and the host then fetches all these sums at once.
    """
    total, on_device = torch.zeros((), dtype=torch.float64), []
    for each in products:
        if each.device.type == "cpu":
            total = total + each.sum(0, dtype=torch.float64)
        else:
            on_device.append(each.sum(0))
    if on_device:
        total = total + torch.stack(on_device).cpu().sum(0, dtype=torch.float64)
    result: NDArray[np.float64] = total.numpy()
    return result


def device_norm(vector: Float[Tensor, " d"]) -> float:
    """Compute the Euclidean norm on a device, without float64 there; it is finite if and only if all values are.

    The device computes the norm of each piece in fp32. If squares leave the range of fp32, values are scaled first.
    """
    length = _norm_of_pieces([vector])
    if 1e-10 < length < 1e17:
        return length
    largest = float(torch.linalg.vector_norm(vector, torch.inf))
    if not largest or not isfinite(largest):
        return length
    scale = 2.0 ** min(max(-frexp(largest)[1], -120), 120)
    return _norm_of_pieces(part * scale for part in torch.split(vector, _DEVICE_VALUES)) / scale


def _norm_of_pieces(parts: Iterable[Tensor]) -> float:
    norms = []
    for part in parts:
        whole = len(part) - len(part) % _PIECE
        pieces = (part[:whole].view(-1, _PIECE), part[None, whole:])
        norms += [torch.linalg.vector_norm(each, dim=1) for each in pieces if each.numel()]
    return float(torch.linalg.vector_norm(torch.cat(norms).cpu().double()))


_NORM_VALUES = 1 << 18  # values squared at a time: 1 MiB of fp32, so that the float64 copy stays in the CPU's cache


class FlatState:
    """Named fp32 tensors that share one contiguous buffer.

    Each tensor is a view of that buffer, and keeps all of it alive. `clone` copies the whole model.
    """

    schema: Schema
    flat: Tensor  # the buffer, [d] fp32

    def __init__(self, schema: Schema, flat: Float[Tensor, " d"] | None = None) -> None:
        """Use `flat` as the buffer, or a new one of zeros on the CPU. Raises ValueError for a wrong type or size."""
        ordered = dict(sorted(schema.items()))
        size = sum(map(prod, ordered.values()))
        if flat is None:
            flat = torch.zeros(size)
        if flat.dtype != torch.float32 or flat.shape != (size,) or not flat.is_contiguous():
            raise ValueError(f"need {size} contiguous fp32 values, got {flat.dtype} {tuple(flat.shape)}")
        self.schema = MappingProxyType(ordered)
        self.flat = flat.detach()

    @cached_property
    def views(self) -> Mapping[str, Tensor]:
        """The part of the buffer that holds each tensor, in its shape. Many states never need them."""
        parts = torch.split(self.flat, [prod(shape) for shape in self.schema.values()])
        named = zip(self.schema.items(), parts, strict=True)
        return MappingProxyType({name: part.view(shape) for (name, shape), part in named})

    @property
    def device(self) -> torch.device:
        """The device of the buffer."""
        return self.flat.device

    def memory(self) -> memoryview:
        """Return a writable view of the buffer's bytes. Raises ValueError unless it is on the CPU."""
        if self.flat.device.type != "cpu":
            raise ValueError("the state is not on the CPU; use to('cpu') first")
        array: np.ndarray[Any, np.dtype[np.float32]] = self.flat.numpy()
        return array.data.cast("B")

    def to(self, device: torch.device | str) -> "FlatState":
        """Return this state if it is on `device`, otherwise a copy there."""
        moved = self.flat.to(device)
        return self if moved is self.flat else FlatState(self.schema, moved)

    def clone(self) -> "FlatState":
        """Return a copy on the same device."""
        return FlatState(self.schema, self.flat.clone())

    def empty_like(self) -> "FlatState":
        """Return a state of zeros with the same schema on the same device."""
        return FlatState(self.schema, torch.zeros_like(self.flat))

    def copy_(self, other: "FlatState") -> "FlatState":
        """Copy the values of `other`, from any device. Raises ValueError for another schema."""
        if other.schema != self.schema:
            raise ValueError("states of different schemas")
        self.flat.copy_(other.flat)
        return self

    def norm(self) -> float:
        """Compute the Euclidean norm of all values in float64; with 124M values, an fp32 sum has an error of 1.5 %."""
        if self.device.type != "cpu":
            return device_norm(self.flat)
        total = torch.zeros((), dtype=torch.float64)
        room = total.new_empty(min(_NORM_VALUES, self.flat.numel()))
        for block in torch.split(self.flat, _NORM_VALUES):
            wide = room[: block.numel()].copy_(block)
            total += wide.dot(wide)
        return float(total.sqrt())
