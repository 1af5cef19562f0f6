"""A codec of variable length for tests: fp32 values through zlib, one tensor of bytes in the body."""

import struct
import zlib
from collections.abc import Set
from dataclasses import dataclass

import torch
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.protocol.tensors import Layout
from fedgpt2.training.codec import CODECS, Payload, Scratch, decoded_bytes
from fedgpt2.training.codec.interface import STATE_AND_GRADIENT, Role
from fedgpt2.types import Schema

NAME = "deflate"
_HEADER = '{"bytes":{"data_offsets":[0,%d],"dtype":"U8","shape":[%d]}}'


@dataclass(frozen=True)
class Deflate:
    """Lossless; at most a little longer than the values themselves."""

    name: str = NAME
    relative_error: float = 0.0
    roles: Set[Role] = STATE_AND_GRADIENT

    def size_bounds(self, schema: Schema) -> tuple[int, int]:
        size = decoded_bytes(schema)
        return 1, size + size // 100 + 64

    def longest_body(self, schema: Schema) -> int:
        return self.size_bounds(schema)[1] + 256

    def encode(self, schema: Schema, values: Tensor, scratch: Scratch | None = None) -> Payload:
        data = zlib.compress(values.numpy().tobytes(), 1)
        text = (_HEADER % (len(data), len(data))).encode()
        return Payload(struct.pack("<Q", len(text)) + text, memoryview(bytearray(data)))

    def open(self, header: bytes, schema: Schema, data_bytes: int) -> Layout:
        if header != (_HEADER % (data_bytes, data_bytes)).encode():
            raise ProtocolError("not one tensor of bytes", Reason.WRONG_NAMES)
        return Layout("U8", {"bytes": (0, data_bytes)}, data_bytes)

    def view(self, layout: Layout, data: memoryview) -> None:
        return None

    def decode_into(self, layout: Layout, data: memoryview, out: Tensor) -> None:
        unpacker, size = zlib.decompressobj(), 4 * out.numel()
        try:
            values = unpacker.decompress(data, size)  # never more than the values take
        except zlib.error as error:
            raise ProtocolError(f"not a zlib stream: {error}") from error
        if len(values) != size or not unpacker.eof:
            raise ProtocolError("not the values of this model", Reason.WRONG_LENGTH)
        out.copy_(torch.frombuffer(bytearray(values), dtype=torch.float32))


def register() -> None:
    """Make the codec known to this process; may be called again."""
    if NAME not in CODECS.names:
        CODECS.register(NAME, Deflate())
