"""Codecs that round values to small integers, with one scale for every 64 values: `int8` and `int4`.

A body has two tensors of bytes, "codes" and "scales". Each block of 64 consecutive values has a scale s, a bf16
number; the last block is filled up with zeros. A value is sent as an integer q and decodes to s * q, which fp32
represents exactly. In `int8`, byte i of a block is q + 128 for value i. In `int4`, the lower four bits of byte i are
q + 8 for value i, and the upper four bits are q + 8 for value i + 32.
The method is that of Dettmers et al., "8-bit Optimizers via Block-wise Quantization", 2021,
https://arxiv.org/abs/2110.02861, section 2.1, but with evenly spaced quantization levels.
Letters: d is the number of parameters, b the number of blocks.
"""

import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

import torch
from jaxtyping import Float32, UInt8
from torch import Tensor
from torch.nn.functional import pad

from fedgpt2.training.codec.interface import (
    Packed,
    Role,
)
from fedgpt2.types import Schema

_BLOCK = 64  # values that share a scale
_BLOCKS_AT_A_TIME = 1 << 12  # blocks encoded at a time: few, so that their values stay in the CPU's cache
_ON_DEVICE = 1 << 17  # the same on other devices: many, for fewer kernel launches


@dataclass(frozen=True)
class Blocks(Packed):
    """A `Codec` that stores every value in `bits` bits, 4 or 8."""

    name: str
    bits: int
    roles: Set[Role]

    @property
    def largest(self) -> int:
        """The largest integer q to which a value can be rounded: 7 or 127."""
        return (1 << (self.bits - 1)) - 1

    @property
    def relative_error(self) -> float:
        """See `Codec`. Worst case: in each block, one value has the largest q, and all others are rounded to 0."""
        others = _BLOCK - 1
        return math.sqrt(others / (others + (2 * self.largest) ** 2)) * 1.01  # 1.01: the scale is rounded too

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        blocks = -(-sum(math.prod(shape) for shape in schema.values()) // _BLOCK)
        return {"codes": (blocks * _BLOCK * self.bits // 8,), "scales": (2 * blocks,)}

    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor]) -> None:
        """See `Packed`."""
        largest = values.new_full((), self.largest)  # CUDA would multiply by the rounded inverse of a Python number
        for part, code, scale in self._parts(values, tensors):
            gap = -len(part) % _BLOCK
            blocks = (pad(part, (0, gap)) if gap else part).view(-1, _BLOCK)
            scale.copy_(blocks.abs().amax(1) / largest)
            q = (blocks / scale.float()[:, None]).nan_to_num_(0.0)  # a block of zeros gives 0 / 0
            q.round_().clamp_(-self.largest, self.largest)
            self._pack((q + (self.largest + 1)).byte(), code)

    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """See `Packed`."""
        for part, code, scale in self._parts(out, tensors):
            q = self._unpack(code).float().sub_(self.largest + 1)
            part.copy_(q.mul_(scale.float()[:, None]).view(-1)[: len(part)])

    def _parts(
        self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor]
    ) -> Iterator[tuple[Tensor, Tensor, Tensor]]:
        """Yield the values, codes [n, bytes per block] and bf16 scales [n] of n blocks at a time."""
        blocks = _BLOCKS_AT_A_TIME if values.device.type == "cpu" else _ON_DEVICE
        return zip(
            torch.split(values, blocks * _BLOCK),
            torch.split(tensors["codes"].view(-1, _BLOCK * self.bits // 8), blocks),
            torch.split(tensors["scales"].view(torch.bfloat16), blocks),
            strict=True,
        )

    def _pack(self, codes: UInt8[Tensor, "n 64"], out: UInt8[Tensor, "n size"]) -> None:
        if self.bits == 8:
            out.copy_(codes)
        else:
            lower, upper = codes.chunk(2, dim=1)
            torch.bitwise_or(lower, upper << 4, out=out)

    def _unpack(self, codes: UInt8[Tensor, "n size"]) -> UInt8[Tensor, "n 64"]:
        return codes if self.bits == 8 else torch.cat([codes & 15, codes >> 4], dim=1)
