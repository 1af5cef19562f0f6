"""The interface of codecs, and the base classes from which a codec may derive.

An encoded body has the safetensors layout (`protocol.tensors`): a header, then the data. Its length may depend on the
values; receivers limit it by `Codec.size_bounds`.

Letters: d is the number of parameters.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Set
from dataclasses import dataclass
from typing import Literal, Protocol

import torch
from jaxtyping import Float32, UInt8
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.tensors import PREFIX, Layout, data_bytes, read_header, write_header
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.types import Schema

Role = Literal["state", "gradient", "update"]
"""What is encoded: the complete weights ("state"), a gradient, or the change of the weights in a round ("update")."""
STATE_AND_GRADIENT: Set[Role] = frozenset({"state", "gradient"})
_PRECISE = 0.01  # a smaller relative error disturbs no more than computing in bf16


@dataclass(frozen=True)
class Payload:
    """The encoded weights, gradient or update, as they are sent: first the header, then the data."""

    header: bytes  # length prefix and JSON
    data: memoryview


@dataclass(frozen=True)
class Traits:
    """What is special about a codec. It states this in an attribute `traits`; without one, the defaults hold."""

    raw: bool = False  # its data are the fp32 values themselves, so they are sent and received without a buffer
    rounds_weights: bool = False  # after its update, the weights may be rounded to `ROUNDED_CODEC`


class Scratch:
    """A reusable buffer that grows to the largest size requested; each request may overwrite earlier results."""

    def __init__(self) -> None:
        self._buffer: Tensor | None = None

    def take(self, size: int, device: torch.device | None = None) -> UInt8[Tensor, " size"]:
        """Return `size` bytes on the host, aligned for any dtype; a new buffer is pinned for copies with `device`."""
        if self._buffer is None or self._buffer.numel() < size:
            self._buffer = None  # free it before a larger one is allocated
            self._buffer = host_buffer(size, device)
        return self._buffer[:size]


def host_bytes(size: int, device: torch.device, scratch: Scratch | None) -> UInt8[Tensor, " size"]:
    """Return host memory for data encoded on `device`: that of `scratch`, or else new memory, which is not pinned."""
    return scratch.take(size, device) if scratch else host_buffer(size)


class Codec(Protocol):
    """Encodes a model's weights or a gradient as bytes, and decodes them.

    Before encoding and after decoding, they are one fp32 tensor [d]: all parameters, in ASCII name order. The encoded
    data is on the host. A codec gets this tensor on the CPU, unless it is a `DeviceCodec`; those that `get` returns
    accept it on any device.
    """

    @property
    def name(self) -> str:
        """The codec's name in settings and in the validator's orders to miners."""

    @property
    def roles(self) -> Set[Role]:
        """What the codec may encode: one or more of "state" (the weights), "gradient" and "update"."""

    @property
    def relative_error(self) -> float:
        """Upper bound of ‖decoded - x‖ / ‖x‖ for any values x [d]; 0 if the codec is lossless.

        If a codec encodes each value separately, the bound also holds for each value, except subnormal ones and those
        that overflow.
        """

    def size_bounds(self, schema: Schema) -> tuple[int, int]:
        """Return the least and the most bytes that the encoded data can have, without header."""
        ...

    def longest_body(self, schema: Schema) -> int:
        """Return the most bytes that a body made by `encode` can have, header included."""
        ...

    def encode(self, schema: Schema, values: Float32[Tensor, " d"], scratch: Scratch | None = None) -> Payload:
        """Encode `values`. The result may be a view of `values` or of `scratch`, and then changes with them."""
        ...

    def open(self, header: bytes, schema: Schema, data_bytes: int) -> Layout:
        """Check a received JSON header, before memory is allocated for the `data_bytes` bytes that follow it.

        Raises ProtocolError: bad_message, wrong_names, wrong_shape, wrong_dtype or wrong_length.
        """
        ...

    def view(self, layout: Layout, data: memoryview) -> Float32[Tensor, " d"] | None:
        """Return the values as a view of `data`, if it contains them unencoded and in order; otherwise None."""
        ...

    def decode_into(self, layout: Layout, data: memoryview, out: Float32[Tensor, " d"]) -> None:
        """Decode `data` into `out`. Raises ProtocolError if `data` is invalid."""
        ...


class FixedLength(ABC):
    """Base class of codecs whose encoded tensors have shapes that depend only on the model, not on the values."""

    @property
    def dtype(self) -> str:
        """Data type of the tensors in a body, as the safetensors format names it."""
        return "U8"

    @abstractmethod
    def tensors(self, schema: Schema) -> Schema:
        """Names and shapes of the encoded tensors, for a model whose parameters have the names and shapes `schema`."""

    def size_bounds(self, schema: Schema) -> tuple[int, int]:
        """See `Codec`."""
        size = data_bytes(self.tensors(schema), self.dtype)
        return size, size

    def longest_body(self, schema: Schema) -> int:
        """See `Codec`."""
        return len(write_header(self.tensors(schema), self.dtype)) + self.size_bounds(schema)[1]

    def open(self, header: bytes, schema: Schema, data_bytes: int) -> Layout:
        """See `Codec`."""
        layout = read_header(header, self.tensors(schema), self.dtype)
        if layout.data_bytes != data_bytes:
            raise ProtocolError(f"{data_bytes} bytes, its header means {layout.data_bytes}", Reason.WRONG_LENGTH)
        return layout

    def view(self, layout: Layout, data: memoryview) -> Float32[Tensor, " d"] | None:
        """See `Codec`. Returns None unless a subclass overrides it."""
        return None


class DeviceCodec(ABC):
    """Base class of codecs that compute on the device of the values, so that only encoded bytes cross to the host."""

    @abstractmethod
    def round_trip(self, schema: Schema, values: Float32[Tensor, " d"]) -> None:
        """Replace `values` by what a receiver would decode, without a copy to the host."""


class Packed(FixedLength, DeviceCodec):
    """Base class of codecs whose tensors are vectors of bytes; a subclass writes and reads these on any device.

    It needs `name`, `roles` and `relative_error` (see `Codec`), and the methods `tensors`, `pack` and `unpack`. The
    tensors lie in one buffer in the order of their names, without padding. So one can be viewed as fp32 only if the
    lengths of those before it are multiples of 4.
    """

    @abstractmethod
    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor]) -> None:
        """Encode `values` into `tensors`, uint8 on their device."""

    @abstractmethod
    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """Decode `tensors`, uint8 on the device of `out`. Raises ProtocolError if they are invalid."""

    def encode(self, schema: Schema, values: Float32[Tensor, " d"], scratch: Scratch | None = None) -> Payload:
        """See `Codec`."""
        host = host_bytes(self.size_bounds(schema)[1], values.device, scratch)
        data = host if values.device.type == "cpu" else values.new_empty(len(host), dtype=torch.uint8)
        self.pack(values, self._split(schema, data))
        host.copy_(data)  # does nothing if `data` is `host`
        return Payload(write_header(self.tensors(schema), self.dtype), host.numpy().data)

    def decode_into(self, layout: Layout, data: memoryview, out: Float32[Tensor, " d"]) -> None:
        """See `Codec`."""
        self.unpack(self.received(layout, data, out.device), out)

    def received(self, layout: Layout, data: memoryview, device: torch.device) -> dict[str, Tensor]:
        """Return the tensors of `data`, as uint8 on `device`."""
        whole = torch.frombuffer(data, dtype=torch.uint8).to(device)
        return {name: whole[slice(*span)] for name, span in layout.spans.items()}

    def round_trip(self, schema: Schema, values: Float32[Tensor, " d"]) -> None:
        """See `DeviceCodec`."""
        tensors = self._split(schema, values.new_empty(self.size_bounds(schema)[1], dtype=torch.uint8))
        self.pack(values, tensors)
        self.unpack(tensors, values)

    def _split(self, schema: Schema, data: UInt8[Tensor, " size"]) -> dict[str, Tensor]:
        """Return the part of `data` that holds each tensor, in ASCII name order."""
        sizes = {name: size for name, (size,) in sorted(self.tensors(schema).items())}
        return dict(zip(sizes, torch.split(data, list(sizes.values())), strict=True))


def decoded_bytes(schema: Schema) -> int:
    """Return the number of bytes that all values of a model have after decoding, as fp32."""
    return data_bytes(schema, "F32")


def decode(
    codec: Codec, layout: Layout, data: memoryview, room: Callable[[], Float32[Tensor, " d"]]
) -> Float32[Tensor, " d"]:
    """Return the values in `data`: as a view if possible, otherwise decoded into the tensor that `room()` returns."""
    if (values := codec.view(layout, data)) is not None:
        return values
    out = room()
    codec.decode_into(layout, data, out)
    return out


def is_precise(codec: Codec) -> bool:
    """Whether a codec keeps the weak directions of a gradient, and so the trace that audits look for."""
    return codec.relative_error < _PRECISE


def round_trip(codec: Codec, schema: Schema, values: Float32[Tensor, " d"]) -> None:
    """Replace `values`, on any device, by what a receiver would decode."""
    if codec.relative_error == 0:
        return
    if isinstance(codec, DeviceCodec):
        codec.round_trip(schema, values)
        return
    sent = values.to("cpu")  # no copy if `values` is on the CPU
    body = codec.encode(schema, sent)
    codec.decode_into(codec.open(body.header[PREFIX:], schema, body.data.nbytes), body.data, sent)
    values.copy_(sent)  # does nothing if `sent` is `values`
