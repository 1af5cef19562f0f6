"""Codecs for updates over slow links: `signs256` sends the signs of some blocks, in 1/256 of the bytes of fp32.

Weights drift: most values of an update point the way that they did before. A codec that picks single values pays for
the position of each, and lets it fall far behind. Whole blocks cost little more than a bit per value, so each is
brought up to date several times as often. The blocks are those whose error raises the loss most: the error's length
counts times that of the optimizer's momentum, which stands for the root of the curvature (`Signs.weighted`).

A block is sent as in Seide et al., "1-bit stochastic gradient descent", 2014, but with 1.5 times its mean magnitude.
For Gaussian values that is nearly unbiased, so the receiver does not lag behind the drift.

A body has three tensors of bytes for k blocks of 128 consecutive values; numbers are little-endian:

    "blocks"   k uint32    their numbers, strictly ascending
    "scales"   k bf16      the magnitude of all values of each
    "signs"    16 k bytes  bit j of byte i is 1 if value 8 i + j is negative

Letters: d is the number of parameters, b that of all blocks, k that of the blocks sent.
"""

import math
from collections.abc import Mapping, Set
from dataclasses import dataclass, field, replace
from typing import ClassVar

import torch
from jaxtyping import Float32, Int64
from torch import Tensor
from torch.nn.functional import pad

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.tensors import Layout
from fedgpt2.training.codec.base import Packed, Role, Traits
from fedgpt2.types import Schema

__all__ = ["Signs"]

_BLOCK = 128  # values; the widths of the usual models are multiples of it, so a block lies within one row
_BYTES = 4 + 2 + _BLOCK // 8  # of a block
_OVERSHOOT = 1.5  # below 2, a block's error shrinks whatever its values are
_FLOOR = 0.02  # share of the mean importance that every block has, so that each is sent in the end
_ROUNDING = 2.0**-8  # relative error of a scale


@dataclass(frozen=True)
class Signs(Packed):
    """A `Codec` whose data has at most 1 / `ratio` of the bytes of fp32, but at least one block."""

    name: str
    ratio: int
    roles: Set[Role] = frozenset({"update"})
    relative_error: float = 1.0
    importance: Float32[Tensor, " b"] | None = field(default=None, compare=False)  # None: the same for all blocks
    traits: ClassVar[Traits] = Traits(rounds_weights=True)

    def weighted(self, momentum: Float32[Tensor, " d"]) -> "Signs":
        """See `WeightedCodec`."""
        lengths = _lengths(momentum)
        return replace(self, importance=(lengths / lengths.mean()).nan_to_num_(0.0).add_(_FLOOR))

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        size = sum(math.prod(shape) for shape in schema.values())
        count = max(1, 4 * size // self.ratio // _BYTES)
        return {"blocks": (4 * count,), "scales": (2 * count,), "signs": (_BLOCK // 8 * count,)}

    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor], *, keep_lost: bool) -> None:
        """See `Packed`."""
        scores = _lengths(values) if self.importance is None else _lengths(values).mul_(self.importance)
        blocks = scores.topk(len(tensors["blocks"]) // 4, sorted=False).indices.sort().values
        chosen = _read(values, blocks)
        scales = _scales(chosen).bfloat16()
        tensors["blocks"].copy_(blocks.int().view(torch.uint8))
        tensors["scales"].copy_(scales.view(torch.uint8))
        tensors["signs"].copy_(((chosen < 0).view(-1, 8) * _bits(values)).sum(1, dtype=torch.uint8))
        if keep_lost:
            _write(values, blocks, chosen - scales.float()[:, None] * _signs(tensors["signs"]))

    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """See `Packed`."""
        blocks, scales, signs = _parts(tensors, len(out))
        _write(out.zero_(), blocks, signs.mul_(scales[:, None]))

    def nearest(self, layout: Layout, data: memoryview, values: Float32[Tensor, " d"]) -> None:
        """See `WeightedCodec`."""
        blocks, scales, signs = _parts(self.received(layout, data, values.device), len(values))
        sizes = (_read(values, blocks) * signs).clamp_(min=0.0)
        found = _scales(sizes)
        wanted = found.clamp(scales * (1 - _ROUNDING), scales * (1 + _ROUNDING))
        _write(values, blocks, sizes.add_((wanted - found)[:, None] / _OVERSHOOT).mul_(signs))


def _split(values: Float32[Tensor, " d"]) -> tuple[Float32[Tensor, "w 128"], Float32[Tensor, " r"]]:
    """Return views of the whole blocks, and of the values after them."""
    whole = len(values) // _BLOCK
    return values[: whole * _BLOCK].view(whole, _BLOCK), values[whole * _BLOCK :]


def _lengths(values: Float32[Tensor, " d"]) -> Float32[Tensor, " b"]:
    whole, rest = _split(values)
    lengths: Tensor = torch.linalg.vector_norm(whole, dim=1)
    return torch.cat([lengths, torch.linalg.vector_norm(rest)[None]]) if len(rest) else lengths


def _ends_short(values: Float32[Tensor, " d"], blocks: Int64[Tensor, " k"]) -> bool:
    return bool(len(values) % _BLOCK) and int(blocks[-1]) == len(values) // _BLOCK


def _read(values: Float32[Tensor, " d"], blocks: Int64[Tensor, " k"]) -> Float32[Tensor, "k 128"]:
    """Return the ascending `blocks`; the last of all is filled up with zeros."""
    whole, rest = _split(values)
    if not _ends_short(values, blocks):
        return whole.index_select(0, blocks)
    return torch.cat([whole.index_select(0, blocks[:-1]), pad(rest, (0, _BLOCK - len(rest)))[None]])


def _write(values: Float32[Tensor, " d"], blocks: Int64[Tensor, " k"], new: Float32[Tensor, "k 128"]) -> None:
    whole, rest = _split(values)
    if _ends_short(values, blocks):
        rest.copy_(new[-1, : len(rest)])
        blocks, new = blocks[:-1], new[:-1]
    whole.index_copy_(0, blocks, new)


def _scales(blocks: Float32[Tensor, "k 128"]) -> Float32[Tensor, " k"]:
    return blocks.abs().mean(1).mul_(_OVERSHOOT)


def _bits(like: Tensor) -> Tensor:
    return 1 << torch.arange(8, dtype=torch.uint8, device=like.device)


def _signs(packed: Tensor) -> Float32[Tensor, "k 128"]:
    return (packed[:, None] & _bits(packed)).clamp_(max=1).float().mul_(-2.0).add_(1.0).view(-1, _BLOCK)


def _parts(tensors: Mapping[str, Tensor], size: int) -> tuple[Tensor, Tensor, Tensor]:
    """Return numbers [k], scales [k] and signs [k, 128] for `size` parameters. Raises ProtocolError if invalid."""
    blocks = tensors["blocks"].clone().view(torch.int32).long()  # the copies are aligned
    if not ((blocks >= 0) & (blocks * _BLOCK < size) & (blocks.diff(prepend=blocks[:1] - 1) > 0)).all():
        raise ProtocolError("the numbers of the blocks do not ascend, or lie beyond the last value")
    return blocks, tensors["scales"].clone().view(torch.bfloat16).float(), _signs(tensors["signs"])
