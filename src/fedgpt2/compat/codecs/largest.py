"""Codecs that send only the k values with the largest magnitudes of every chunk of 4,096 consecutive values.

All others decode to zero. Senders add what was left out to the values that they encode next (error feedback).

A body has four tensors of bytes, each with the same number of bytes for every chunk. Zeros fill up the last chunk, and
bits are counted from the lowest bit of the first byte. "low" and "high" are the Elias-Fano code of the k positions in
ascending order (Elias, "Efficient storage and retrieval by content and address of static files", 1974):

    low     the lower 12 - log2(k) bits of each position
    high    2k bits; if the upper bits of position i (from 0) are the number h, bit h + i is 1
    codes   two bits per value: the first is 1 if it is negative, the second selects one of the two scales
    scales  two bf16 numbers, the magnitudes to which values decode

Letters: d is the number of parameters, c the number of chunks, k the number of values sent from each chunk.
"""

import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import BFloat16, Bool, Float32, Int32, Int64, UInt8
from torch import Tensor
from torch.nn.functional import pad

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.tensors import Layout
from fedgpt2.training.codec.base import Entries, Packed, Role
from fedgpt2.types import Schema

__all__ = ["Largest"]

_CHUNK = 4096
_AT_A_TIME = 256  # chunks encoded at a time: few, so that their values stay in the CPU's cache
_ON_DEVICE = 2048  # the same on other devices: many, for fewer kernel launches
_ENTRIES, _ENTRIES_ON_DEVICE = 1 << 16, 1 << 22  # sent values that `entries` decodes at a time, for the same reasons


@dataclass(frozen=True)
class Largest(Packed):
    """A `Codec` that sends the `kept` largest values of every chunk; `kept` is a power of two from 16 to 1,024."""

    name: str
    kept: int
    roles: Set[Role] = frozenset({"gradient", "update"})
    relative_error: float = 1.0

    @property
    def low_bits(self) -> int:
        """Number of lower bits of each position that the tensor "low" stores; "high" encodes the upper bits."""
        return (_CHUNK // self.kept).bit_length() - 1

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        chunks = -(-_size(schema) // _CHUNK)
        bits = {"codes": 2 * self.kept, "high": 2 * self.kept, "low": self.low_bits * self.kept, "scales": 32}
        return {name: (chunks * size // 8,) for name, size in bits.items()}

    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor], *, keep_lost: bool) -> None:
        """See `Packed`."""
        for rows, record in _parts(values, tensors, write=keep_lost):
            where = _largest(rows, self.kept)
            picked = rows.gather(1, where)
            negative, (large, scales) = picked < 0, _two_magnitudes(picked.abs())
            self._write_positions(where, record)
            record["codes"].copy_(_join(negative.byte() | (large.byte() << 1), 2))
            record["scales"].copy_(scales.view(torch.uint8))
            if keep_lost:
                rows.scatter_(1, where, picked - _values(negative, large, scales))

    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """See `Packed`. Raises ProtocolError unless each chunk has k positions, in ascending order."""
        faults = out.new_zeros(2, dtype=torch.bool)  # read once at the end, because reading waits for the device
        for rows, record in _parts(out, tensors, write=True):
            where, found = self._read_positions(record)
            faults |= found
            rows.zero_().scatter_(1, where, _read_values(record))
        self._check(*faults.tolist())

    def entries(self, schema: Schema, layout: Layout, data: memoryview, device: torch.device) -> Entries:
        """See `SparseCodec`. Raises ProtocolError as `unpack` does."""
        size, received = _size(schema), torch.frombuffer(data, dtype=torch.uint8).to(device)
        starts = torch.arange(0, size, _CHUNK, device=device)[:, None]
        tensors = {name: received[slice(*span)].view(len(starts), -1) for name, span in layout.spans.items()}
        positions, values = starts.new_empty(len(starts), self.kept), torch.empty(len(starts), self.kept, device=device)
        faults = starts.new_zeros(2, dtype=torch.bool)
        step = (_ENTRIES if device.type == "cpu" else _ENTRIES_ON_DEVICE) // self.kept
        for part in (slice(first, first + step) for first in range(0, len(starts), step)):
            record = {name: each[part] for name, each in tensors.items()}
            where, found = self._read_positions(record)
            faults |= found
            positions[part], values[part] = where + starts[part], _read_values(record)
        miscounted, unordered, padding = torch.cat([faults.long(), (positions[-1] >= size).sum()[None]]).tolist()
        self._check(bool(miscounted), bool(unordered))
        count = positions.numel() - padding
        return positions.view(-1)[:count], values.view(-1)[:count]

    def _check(self, miscounted: bool, unordered: bool) -> None:
        if miscounted:
            raise ProtocolError(f"a chunk does not have {self.kept} positions")
        if unordered:
            raise ProtocolError("a chunk has a position twice, or not in order")

    def _write_positions(self, where: Int64[Tensor, "c k"], record: Mapping[str, UInt8[Tensor, "c b"]]) -> None:
        """Encode the positions into `record`, the bytes of these chunks in each tensor."""
        high = where.new_zeros(len(where), 2 * self.kept, dtype=torch.uint8)
        high.scatter_(1, (where >> self.low_bits) + torch.arange(self.kept, device=where.device), 1)
        record["high"].copy_(_join(high, 1))
        record["low"].copy_(_join(where & ((1 << self.low_bits) - 1), self.low_bits))

    def _read_positions(
        self, record: Mapping[str, UInt8[Tensor, "c b"]]
    ) -> tuple[Int64[Tensor, "c k"], Bool[Tensor, " 2"]]:
        """Decode the positions, always inside their chunk; and whether their number is wrong, and their order."""
        high = _separate(record["high"], 1)
        ones = high.cumsum(1)
        miscounted = (high[:, -1].bool() | (ones[:, -1] != self.kept)).any()
        # The upper bits of position i are the number of zeros before the 1 with the number i: the sum of the numbers
        # of zeros that have 0, 1, ... i ones before them.
        zeros = torch.zeros_like(ones).scatter_add_(1, ones.clamp_(max=self.kept), (high ^ 1).long())
        where = (zeros[:, : self.kept].cumsum(1) << self.low_bits) | _separate(record["low"], self.low_bits)
        unordered = (where[:, 1:] <= where[:, :-1]).any()
        return where.clamp_(max=_CHUNK - 1), torch.stack([miscounted, unordered])


def _size(schema: Schema) -> int:
    return sum(math.prod(shape) for shape in schema.values())


def _read_values(record: Mapping[str, UInt8[Tensor, "c b"]]) -> Float32[Tensor, "c k"]:
    codes, scales = _separate(record["codes"], 2), record["scales"].clone().view(torch.bfloat16)
    return _values((codes & 1).bool(), codes > 1, scales)


def _parts(
    values: Float32[Tensor, " d"], tensors: Mapping[str, UInt8[Tensor, " n"]], *, write: bool
) -> Iterator[tuple[Float32[Tensor, "c 4096"], dict[str, UInt8[Tensor, "c b"]]]]:
    """Yield some chunks at a time: their values, and their bytes in each tensor. `write`: the values get changed."""
    chunks, step = -(-len(values) // _CHUNK), _AT_A_TIME if values.device.type == "cpu" else _ON_DEVICE
    for start in range(0, chunks, step):
        part = values[start * _CHUNK : (start + step) * _CHUNK]
        gap = -len(part) % _CHUNK
        whole = pad(part, (0, gap)) if gap else part
        record = {name: each.view(chunks, -1)[start : start + step] for name, each in tensors.items()}
        yield whole.view(-1, _CHUNK), record
        if gap and write:
            part.copy_(whole[: len(part)])


def _join(numbers: Tensor, bits: int) -> UInt8[Tensor, "c b"]:
    """Write integers [c, n] of `bits` bits, 1 to 8, one after the other into bytes; the lowest bit comes first."""
    count = 8 // math.gcd(8, bits)  # so many numbers fill whole bytes
    return _regroup(numbers, count, bits, 8)


def _separate(data: UInt8[Tensor, "c b"], bits: int) -> UInt8[Tensor, "c n"]:
    """Return the integers that `_join` has written."""
    return _regroup(data, bits // math.gcd(8, bits), 8, bits)


def _regroup(numbers: Tensor, count: int, bits: int, wanted: int) -> UInt8[Tensor, "c n"]:
    """Join `count` integers of `bits` bits at a time to one, and divide it into integers of `wanted` bits."""
    columns = numbers.to(torch.uint8 if count * bits == 8 else torch.int64).reshape(len(numbers), -1, count).unbind(2)
    joined = columns[0]
    for i, column in enumerate(columns[1:], 1):
        joined = joined | (column << i * bits)
    parts = [((joined >> shift) & ((1 << wanted) - 1)).byte() for shift in range(0, count * bits, wanted)]
    return torch.stack(parts, 2).flatten(1)


def _largest(rows: Float32[Tensor, "c 4096"], kept: int) -> Int64[Tensor, "c kept"]:
    """Positions of the largest magnitudes of each row, in ascending order; among equal ones, the first."""
    sizes = rows.view(torch.int32) & 0x7FFFFFFF  # these integers have the order of the magnitudes
    return torch.from_numpy(_partition(sizes.numpy(), kept)) if rows.device.type == "cpu" else _top(sizes, kept)


def _top(sizes: Int32[Tensor, "c 4096"], kept: int) -> Int64[Tensor, "c kept"]:
    """`_largest` on a device. `torch.topk` may take any of equal values, so the position becomes part of the value."""
    earlier = torch.arange(_CHUNK - 1, -1, -1, device=sizes.device)
    return (sizes.long() * _CHUNK + earlier).topk(kept, sorted=False).indices.sort().values


def _partition(sizes: Int32[np.ndarray, "c 4096"], kept: int) -> Int64[np.ndarray, "c kept"]:
    """`_largest` on the CPU, where NumPy's partition is several times as fast as `torch.topk`."""
    least = np.partition(sizes, -kept)[:, -kept, None]
    where = np.flatnonzero(sizes >= least)
    if len(where) > len(sizes) * kept:
        above, equal = sizes > least, sizes == least
        where = np.flatnonzero(above | (equal & (equal.cumsum(1) <= kept - above.sum(1, keepdims=True))))
    return where.reshape(-1, kept) & (_CHUNK - 1)


def _two_magnitudes(sizes: Float32[Tensor, "c k"]) -> tuple[Bool[Tensor, "c k"], BFloat16[Tensor, "c 2"]]:
    """Split each chunk's magnitudes at their mean; return which are above it, and the means of both parts."""
    large = sizes > _sums(sizes)[:, None] / sizes.shape[1]
    parts = torch.stack([~large, large], 1).float()
    return large, (_sums(sizes[:, None] * parts) / parts.sum(2).clamp_(min=1)).bfloat16()


def _sums(values: Float32[Tensor, "... k"]) -> Float32[Tensor, "..."]:
    """Sum along the last axis in a fixed order, that of NumPy's pairwise sum, so that all devices round alike."""
    first, *others = torch.unflatten(values, -1, (-1, min(values.shape[-1], 128) // 8, 8)).unbind(-2)
    total = sum(others, first).flatten(-2)
    while total.shape[-1] > 1:
        total = total[..., 0::2] + total[..., 1::2]
    return total[..., 0]


def _values(
    negative: Bool[Tensor, "c k"], large: Bool[Tensor, "c k"], scales: BFloat16[Tensor, "c 2"]
) -> Float32[Tensor, "c k"]:
    """Return the decoded values."""
    return torch.cat([scales, -scales], 1).float().gather(1, (large.byte() | (negative.byte() << 1)).long())
