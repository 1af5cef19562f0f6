"""Codecs that send one fragment of the values in 1, 2 or 4 bits each; all other values decode to 0.

A fragment is every n-th block of 64 values (`protocol.streaming.Fragment`). So it has a part of nearly every tensor,
and all rounds look alike to the aggregation and the audits.

A body has two tensors of bytes, "codes" and "scales". Each block has a scale s, a bf16 number, and a value with the
code q decodes to s (q + 1/2 - 2^(bits - 1)). A block's codes take k = 8 bits bytes; that of value i is in byte i mod k,
from bit (i div k) bits on. The encoder takes for s the spacing that is best for a Gaussian with the block's root mean
square (Max, "Quantizing for Minimum Distortion", 1960, table 2).

Letters: d parameters, b blocks of the fragment, n its values.
"""

import math
from collections.abc import Iterator, Mapping, Set
from dataclasses import dataclass

import torch
from jaxtyping import Float32, Int32
from torch import Tensor

from fedgpt2.protocol.streaming import BLOCK, Fragment
from fedgpt2.protocol.tensors import Layout
from fedgpt2.training.codec.interface import Packed, Role, Traits
from fedgpt2.types import Schema

_SPACING = {1: 1.596, 2: 0.996, 4: 0.335}  # by bits
_BLOCKS_AT_A_TIME = 1 << 18  # 64 MiB in fp32; a whole fragment and its temporary values would not fit a full GPU


def pieces(size: int, fragment: Fragment) -> Iterator[tuple[slice, slice]]:
    """Cut a vector of `size` values into ranges; yield each, and the numbers of the fragment's blocks in it.

    The fragment of a range is that part of the whole vector's fragment, so `blocks_of` and `add_blocks` take a range.
    """
    stride = fragment.count * BLOCK
    for first in range(0, fragment.blocks(size), _BLOCKS_AT_A_TIME):
        end = first + _BLOCKS_AT_A_TIME
        yield slice(first * stride, end * stride), slice(first, end)


def blocks_of(values: Float32[Tensor, " d"], fragment: Fragment) -> Float32[Tensor, "b 64"]:
    """Return a copy of a fragment's blocks; an incomplete one is filled up with zeros."""
    whole, rest = _views(values, fragment)
    blocks = values.new_zeros(fragment.blocks(len(values)), BLOCK)
    blocks[: len(whole)] = whole
    blocks[len(whole) :].view(-1)[: len(rest)] = rest
    return blocks


def add_blocks(
    values: Float32[Tensor, " d"], fragment: Fragment, blocks: Float32[Tensor, "b 64"], factor: float = 1.0
) -> None:
    """Add `factor` times `blocks` to a fragment of `values`."""
    whole, rest = _views(values, fragment)
    whole.add_(blocks[: len(whole)], alpha=factor)
    rest.add_(blocks[len(whole) :].view(-1)[: len(rest)], alpha=factor)


def _views(values: Tensor, fragment: Fragment) -> tuple[Tensor, Tensor]:
    """Return the complete blocks of a fragment, and its values in the model's incomplete last block."""
    complete = len(values) // BLOCK
    whole = values[: complete * BLOCK].view(complete, BLOCK)[fragment.index :: fragment.count]
    has_rest = complete % fragment.count == fragment.index
    return whole, values[complete * BLOCK if has_rest else len(values) :]


@dataclass(frozen=True)
class FragmentCodec(Packed):
    """The `Codec` of one fragment."""

    fragment: Fragment
    roles: Set[Role] = frozenset({"gradient", "update"})
    relative_error: float = 1.21  # at 1 bit, a block with a single value decodes to 64 values of equal size
    traits: Traits = Traits(rounds_weights=True)  # noqa: RUF009  (immutable)

    @classmethod
    def named(cls, name: str) -> "FragmentCodec | None":
        """Return the codec with this name; None if it is not that of a fragment."""
        fragment = Fragment.named(name)
        return None if fragment is None else cls(fragment)

    @property
    def name(self) -> str:
        """See `Codec`."""
        return self.fragment.name

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        blocks = self.fragment.blocks(sum(map(math.prod, schema.values())))
        return {"codes": (blocks * self._code_bytes,), "scales": (2 * blocks,)}

    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor]) -> None:
        """See `Packed`."""
        bits = self.fragment.bits
        parts = self.fragment.parts
        for index, part in enumerate(parts):
            all_codes, all_scales = (each[index :: len(parts)] for each in self._by_block(tensors))
            for span, rows in pieces(len(values), part):
                codes, all_scales[rows] = _quantised(blocks_of(values[span], part), bits)
                packed = all_codes[rows].zero_()
                for place, columns in enumerate(torch.split(codes, self._code_bytes, 1)):
                    packed |= columns << (place * bits)

    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """See `Packed`."""
        codes, scales = self._by_block(tensors)
        out.zero_()
        for span, rows in pieces(len(out), self.fragment):
            add_blocks(out[span], self.fragment, self._blocks(codes[rows], scales[rows]))

    def entries(
        self, schema: Schema, layout: Layout, data: memoryview, device: torch.device
    ) -> tuple[Int32[Tensor, " n"], Float32[Tensor, " n"]]:
        """Decode only the fragment: return its ascending positions among all d values, and the values there.

        The results are on `device`. All bodies of this codec have the same positions.
        """
        size = sum(map(math.prod, schema.values()))
        starts = range(self.fragment.index * BLOCK, size, self.fragment.count * BLOCK)
        padding = max(0, starts[-1] + BLOCK - size) if starts else 0
        count = len(starts) * BLOCK - padding
        blocks = torch.arange(len(starts), dtype=torch.int32, device=device) * starts.step + starts.start
        positions = blocks[:, None] + torch.arange(BLOCK, dtype=torch.int32, device=device)
        values = self._blocks(*self._by_block(self.received(layout, data, device)))
        return positions.view(-1)[:count], values.view(-1)[:count]

    def _by_block(self, tensors: Mapping[str, Tensor]) -> tuple[Tensor, Tensor]:
        """Return views of a body's packed codes, uint8 [b, k], and of its scales, bf16 [b]."""
        return tensors["codes"].view(-1, self._code_bytes), tensors["scales"].view(torch.bfloat16)

    def _blocks(self, packed: Tensor, scales: Tensor) -> Float32[Tensor, "b 64"]:
        bits = self.fragment.bits
        codes = torch.cat([(packed >> shift) & ((1 << bits) - 1) for shift in range(0, 8, bits)], 1)
        return _decoded(codes, scales, bits)

    @property
    def _code_bytes(self) -> int:
        return BLOCK * self.fragment.bits // 8


def rounded(blocks: Float32[Tensor, "b 64"], bits: int) -> Float32[Tensor, "b 64"]:
    """Return what a receiver would decode of `blocks`."""
    return _decoded(*_quantised(blocks, bits), bits)


def _quantised(blocks: Tensor, bits: int) -> tuple[Tensor, Tensor]:
    """Return the codes, uint8 [b, 64], and the scales, bf16 [b]."""
    scales = (torch.linalg.vector_norm(blocks, dim=1) * (_SPACING[bits] / math.sqrt(BLOCK))).bfloat16()
    levels = (blocks / scales.float()[:, None]).nan_to_num_(0.0)  # a block of zeros gives 0 / 0
    middle = 1 << (bits - 1)
    return levels.floor_().clamp_(-middle, middle - 1).add_(middle).byte(), scales


def _decoded(codes: Tensor, scales: Tensor, bits: int) -> Tensor:
    return codes.float().sub_((1 << (bits - 1)) - 0.5).mul_(scales.float()[:, None])
