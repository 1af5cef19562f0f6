"""Codecs that fit any gradient into a given number of bytes: `sparse256` takes about 1/256 of those of fp32.

Each tensor has a step. A value is rounded to a multiple of it, mostly towards zero, and only those that are not zero
are sent, in a Huffman code. At few bits per value, this quantiser with a dead zone is close to the best scalar one
(Sullivan, "Efficient scalar quantization of exponential and Laplacian random variables", 1996). Steps are proportional
to the tensors' root mean squares, because optimizers take steps of one size in all tensors. So the bytes go where a
tensor's values are concentrated, as those of the embedding are in the rows of the tokens that a text has. On a
small model, that raised the loss half as much as a top-k codec, which gives every chunk the same share.

A body has one tensor of bytes, "data". It divides the values into s segments; numbers are little-endian:

    2 uint32    s, and the number of bytes of the gaps
    s uint32    the position after each segment
    s fp32      the step of each segment
    the rest    raw DEFLATE (RFC 1951) of the gaps, followed by the levels

A gap is the number of zeros before a value; the byte 255 stands for 255 zeros without a value. A level is one byte per
value: its highest bit is 1 if the value is negative, and the others select its magnitude in steps (`_MAGNITUDES`).

Letters: d is the number of parameters, k that of the values sent, s that of the segments, n that of any bytes.
"""

import math
import struct
from collections.abc import Set
from dataclasses import dataclass
from typing import ClassVar

import numpy as np
import torch
from jaxtyping import Float32, Int32, Int64, UInt8
from torch import Tensor
from zlib_ng import zlib_ng as zlib

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.tensors import Layout, read_header, write_header
from fedgpt2.training.codec.base import DeviceCodec, Entries, Payload, Role, Scratch, Traits, decoded_bytes
from fedgpt2.types import Schema

__all__ = ["DeadZone"]

# 0 to 15, then eight magnitudes for each doubling: a few values of a gradient are thousands of times the usual one
_MAGNITUDES = torch.tensor([float(b if b < 8 else (8 + b % 8) << (b // 8 - 1)) for b in range(128)])
_LEVELS = torch.cat([_MAGNITUDES, -_MAGNITUDES])
_UP = 0.2  # a magnitude that lacks less than this part of a step is rounded up; at 0.5, feedback would flip it back
_FINER = 8  # factor of the steps of biases and gains, which are few and matter much
_COUNTS = struct.Struct("<II")
_SEGMENT = 8  # bytes
_SKIP = 255
_LEAST_CODE = 64  # bytes that the code may have for any model
_MOST_SYMBOLS = 8  # per byte of code, as with Huffman codes alone; so decoding takes time in proportion to the bytes
_AT_A_TIME = 1 << 24  # values compared at a time, so that no second vector of the size of the model is needed

_OCTAVES = (-4.0, 16.0)  # log2 of the least and the largest step, in root mean squares
_SAMPLE_BYTES, _RUN = 8192, 16  # steps are tried on a sample with about so long a code, in runs of so many values
_BISECTIONS = 12
_AIM, _ENOUGH, _TRIES = 0.96, 0.88, 3  # shares of the bytes allowed; a shorter code is accepted after so many tries


@dataclass(frozen=True)
class DeadZone(DeviceCodec):
    """A `Codec` whose code has at most 1 / `ratio` of the bytes of fp32; each tensor is a segment."""

    name: str
    ratio: int
    roles: Set[Role] = frozenset({"gradient"})
    relative_error: float = 1.0
    traits: ClassVar[Traits] = Traits(repeatable=False)  # it searches for its step

    def size_bounds(self, schema: Schema) -> tuple[int, int]:
        """See `Codec`."""
        return _COUNTS.size + _SEGMENT, _COUNTS.size + _SEGMENT * len(schema) + self._allowed(schema)

    def longest_body(self, schema: Schema) -> int:
        """See `Codec`."""
        most = self.size_bounds(schema)[1]
        return len(write_header({"data": (most,)}, "U8")) + most

    def encode(
        self,
        schema: Schema,
        values: Float32[Tensor, " d"],
        residual: Float32[Tensor, " d"] | None = None,
        scratch: Scratch | None = None,
    ) -> Payload:
        """See `Codec`. If a value is not finite, the first one decodes to NaN."""
        units, total = _units(schema, values), values if residual is None else residual.add_(values)
        (positions, sent), data = _fit(total, _ends(schema), units, self._allowed(schema))
        if residual is not None:
            residual.index_copy_(0, positions, residual.index_select(0, positions) - sent)
        return Payload(write_header({"data": (len(data),)}, "U8"), memoryview(data))

    def round_trip(self, schema: Schema, values: Float32[Tensor, " d"]) -> None:
        """See `DeviceCodec`. The rounded values are copied to the host all the same, which measures their code."""
        (positions, sent), _ = _fit(values, _ends(schema), _units(schema, values), self._allowed(schema))
        values.zero_().index_copy_(0, positions, sent)

    def open(self, header: bytes, schema: Schema, data_bytes: int) -> Layout:
        """See `Codec`."""
        least, most = self.size_bounds(schema)
        if not least <= data_bytes <= most:
            raise ProtocolError(f"{data_bytes} bytes, {self.name} has {least} to {most}", Reason.WRONG_LENGTH)
        return read_header(header, {"data": (data_bytes,)}, "U8")

    def view(self, layout: Layout, data: memoryview) -> None:
        """See `Codec`."""

    def entries(self, schema: Schema, layout: Layout, data: memoryview, device: torch.device) -> Entries:
        """See `SparseCodec`."""
        return _read(data, int(_ends(schema)[-1]), device)

    def decode_into(self, layout: Layout, data: memoryview, out: Float32[Tensor, " d"]) -> None:
        """See `Codec`."""
        positions, values = _read(data, len(out), out.device)
        out.zero_().index_copy_(0, positions, values)

    def _allowed(self, schema: Schema) -> int:
        return max(_LEAST_CODE, decoded_bytes(schema) // self.ratio)


def _ends(schema: Schema) -> Int64[Tensor, " s"]:
    return torch.tensor([math.prod(shape) for _, shape in sorted(schema.items())]).cumsum(0)


def _units(schema: Schema, values: Float32[Tensor, " d"]) -> Float32[Tensor, " s"]:
    """Return the size to which each tensor's step is proportional, on the CPU."""
    shapes = [shape for _, shape in sorted(schema.items())]
    parts = torch.split(values, [math.prod(shape) for shape in shapes])
    norms = torch.stack([torch.linalg.vector_norm(part) for part in parts]).cpu()
    units = norms / torch.tensor([math.prod(shape) ** 0.5 * (1 if len(shape) > 1 else _FINER) for shape in shapes])
    largest = torch.finfo(torch.float32).max ** 0.5  # from here on, the squares of finite values overflow
    return units.where(units != 0.0, 1.0).clamp(max=largest)


def _fit(
    values: Float32[Tensor, " d"], ends: Int64[Tensor, " s"], units: Float32[Tensor, " s"], allowed: int
) -> tuple[Entries, bytearray]:
    """Round with steps for which the code has `allowed` bytes, or a few less; return what is sent, and the data."""
    if not torch.stack(torch.aminmax(values)).isfinite().all():
        first = ends.new_zeros(1).to(values.device)
        return _written(first, torch.ones_like(first, dtype=torch.uint8), ends, torch.full_like(units, math.nan))
    sample, aim, tries = _sample(values, ends, units, allowed), _AIM * allowed, 0
    while True:
        octave, tries = _finest(sample, aim * len(sample) / len(values)), tries + 1
        steps = units * 2.0**octave if octave < _OCTAVES[1] else torch.full_like(units, math.inf)
        entries, data = _written(*_rounded(values, ends, steps), ends, steps)
        share = (len(data) - _COUNTS.size - _SEGMENT * len(ends)) / allowed
        if share <= 1.0 and (share >= _ENOUGH or tries >= _TRIES or octave < _OCTAVES[0] + 1):
            return entries, data
        aim *= min(2.0, _AIM / share) if tries < _TRIES else _AIM**tries / share


def _sample(
    values: Float32[Tensor, " d"], ends: Int64[Tensor, " s"], units: Float32[Tensor, " s"], allowed: int
) -> Float32[Tensor, " n"]:
    """Return evenly spread runs of the values, in their `units`, on the CPU. Runs keep the gaps like those of all."""
    stride = _RUN * allowed // _SAMPLE_BYTES | 1  # odd, so that the runs are not in the same columns of each row
    places = torch.arange(len(values)) if stride <= _RUN else torch.arange(0, len(values) - _RUN, stride)
    places = places if stride <= _RUN else (places[:, None] + torch.arange(_RUN)).view(-1)
    return values.index_select(0, places.to(values.device)).cpu() / _of_segments(units, places, ends)


def _finest(sample: Float32[Tensor, " n"], allowed: float) -> float:
    """Return log2 of the least step with which the code of `sample` has at most `allowed` bytes."""
    (low, high), places = _OCTAVES, torch.arange(len(sample))
    for _ in range(_BISECTIONS):
        middle = (low + high) / 2
        sent, levels = _rounded(sample, torch.tensor([len(sample)]), torch.tensor([2.0**middle]))
        if len(_code(places[sent], levels)[1]) > allowed:  # larger steps send no other values
            low, sample, places = middle, sample[sent], places[sent]
        else:
            high = middle
    return high


def _rounded(
    values: Float32[Tensor, " d"], ends: Int64[Tensor, " s"], steps: Float32[Tensor, " s"]
) -> tuple[Int64[Tensor, " k"], UInt8[Tensor, " k"]]:
    """Return the positions and the levels of the values that are not rounded to zero."""
    found, start = [], 0
    for end, least in zip(ends.tolist(), (steps * (1 - _UP)).tolist(), strict=True):
        for first in range(start, end, _AT_A_TIME):
            found.append(_nonzero(values[first : min(end, first + _AT_A_TIME)].abs() > least) + first)
        start = end
    positions = torch.cat(found)
    kept = values.index_select(0, positions)
    sizes = (kept.abs() / _of_segments(steps, positions, ends) + _UP).clamp_(1.0, float(_MAGNITUDES[-1]))
    # from 8 on, the magnitudes are the fp32 numbers with three bits of mantissa; 8 has the exponent 130
    levels = torch.where(sizes < 8, sizes.int(), (sizes.view(torch.int32) >> 20) - 129 * 8)
    return positions, levels.byte() | ((kept < 0).byte() << 7)


def _nonzero(mask: Tensor) -> Int64[Tensor, " k"]:
    """On the CPU, NumPy is several times as fast."""
    return torch.from_numpy(np.flatnonzero(mask.numpy())) if mask.device.type == "cpu" else mask.nonzero()[:, 0]


def _of_segments(steps: Float32[Tensor, " s"], positions: Int64[Tensor, " k"], ends: Int64[Tensor, " s"]) -> Tensor:
    """Return the step at each of the ascending `positions`, fp32 [k] on their device."""
    before = torch.searchsorted(positions, ends.to(positions.device))
    counts = torch.diff(before, prepend=before.new_zeros(1))
    return steps.to(positions.device).repeat_interleave(counts, output_size=len(positions))


def _values(
    positions: Int64[Tensor, " k"], levels: UInt8[Tensor, " k"], ends: Int64[Tensor, " s"], steps: Float32[Tensor, " s"]
) -> Float32[Tensor, " k"]:
    """Return the decoded values. Each has one rounding, so all devices get the same bits."""
    return _LEVELS.to(levels.device).index_select(0, levels.int()) * _of_segments(steps, positions, ends)


def _code(positions: Int64[Tensor, " k"], levels: UInt8[Tensor, " k"]) -> tuple[int, bytes]:
    """Return the number of bytes of the gaps, and the code."""
    return _deflated(_zeros(positions), levels.cpu())


def _zeros(positions: Int64[Tensor, " k"]) -> Int32[Tensor, " k"]:
    """Return the number of zeros before each value, on the CPU."""
    return torch.diff(positions.int(), prepend=positions.new_full((1,), -1).int()).sub_(1).cpu()


def _deflated(zeros: Int32[Tensor, " k"], levels: UInt8[Tensor, " k"]) -> tuple[int, bytes]:
    """Do the host's part of `_code`, during which a miner's GPU is idle."""
    counts = zeros.numpy()
    gaps, far = counts.astype(np.uint8), np.flatnonzero(counts >= _SKIP)
    skips, gaps[far] = np.divmod(counts[far], _SKIP)
    gaps = np.insert(gaps, far.repeat(skips), _SKIP)
    coder = zlib.compressobj(wbits=-zlib.MAX_WBITS, strategy=zlib.Z_HUFFMAN_ONLY)
    first = coder.compress(gaps.data) + coder.flush(zlib.Z_BLOCK)  # the levels get a code of their own
    return len(gaps), first + coder.compress(levels.numpy().data) + coder.flush()


def _written(
    positions: Int64[Tensor, " k"], levels: UInt8[Tensor, " k"], ends: Int64[Tensor, " s"], steps: Float32[Tensor, " s"]
) -> tuple[Entries, bytearray]:
    gaps, code = _code(positions, levels)
    segments = ends.numpy().astype("<u4").tobytes() + steps.numpy().astype("<f4").tobytes()
    entries = positions, _values(positions, levels, ends, steps)
    return entries, bytearray(_COUNTS.pack(len(ends), gaps) + segments + code)


def _segments(data: memoryview, size: int) -> tuple[Int64[Tensor, " s"], Float32[Tensor, " s"]]:
    """Return the ends and the steps of the segments. Raises ProtocolError if they are invalid."""
    count, _ = _COUNTS.unpack_from(data)
    if not count or _COUNTS.size + _SEGMENT * count > len(data):
        raise ProtocolError(f"{count} segments in {len(data)} bytes")
    ends = torch.from_numpy(np.frombuffer(data, "<u4", count, _COUNTS.size).astype(np.int64))
    steps = torch.from_numpy(np.frombuffer(data, "<f4", count, _COUNTS.size + 4 * count).astype(np.float32))
    if ends[-1] != size or (ends.diff() < 0).any():
        raise ProtocolError(f"the segments do not divide the {size} values")
    return ends, steps


def _read(data: memoryview, size: int, device: torch.device) -> Entries:
    """Decode the data of a model with `size` parameters. Raises ProtocolError if it is invalid."""
    (ends, steps), (_, split) = _segments(data, size), _COUNTS.unpack_from(data)
    symbols = torch.from_numpy(_inflated(data[_COUNTS.size + _SEGMENT * len(ends) :])).to(device)
    gaps, levels = symbols[:split], symbols[split:]
    sent = gaps != _SKIP
    positions = (gaps.long() + sent).cumsum(0).index_select(0, _nonzero(sent)) - 1
    if split > len(symbols) or len(positions) != len(levels):
        raise ProtocolError("the gaps are not those of the levels")
    if len(positions) and positions[-1] >= size:
        raise ProtocolError("a position lies beyond the last value")
    return positions, _values(positions, levels, ends, steps)


def _inflated(code: memoryview) -> UInt8[np.ndarray, " n"]:
    decoder = zlib.decompressobj(-zlib.MAX_WBITS)
    try:
        symbols = decoder.decompress(code, _MOST_SYMBOLS * max(1, len(code)))
    except zlib.error as error:  # type: ignore[misc]  # its stub says that it is an instance
        raise ProtocolError(f"the code is not DEFLATE: {error}") from error
    if not decoder.eof or decoder.unused_data:
        raise ProtocolError(f"the code is not one DEFLATE stream of at most {_MOST_SYMBOLS} symbols a byte")
    return np.frombuffer(bytearray(symbols), np.uint8)
