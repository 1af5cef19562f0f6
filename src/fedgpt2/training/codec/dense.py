"""Codecs that send every value as a floating-point number: `fp32` and `bf16`.

Letters: d is the number of parameters.
"""

from collections.abc import Set
from dataclasses import dataclass

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.protocol.tensors import ITEM_BYTES, Layout, data_bytes, write_header
from fedgpt2.training.codec.interface import (
    STATE_AND_GRADIENT,
    DeviceCodec,
    FixedLength,
    Payload,
    Role,
    Scratch,
    Traits,
    host_bytes,
)
from fedgpt2.types import Schema

_AT_A_TIME = 1 << 24  # values converted at a time, so that no second vector of the size of the model is needed


@dataclass(frozen=True)
class Dense(FixedLength, DeviceCodec):
    """A `Codec` that sends the model's tensors in fp32 or bf16."""

    name: str
    kind: torch.dtype
    relative_error: float
    roles: Set[Role] = STATE_AND_GRADIENT

    @property
    def dtype(self) -> str:
        """See `FixedLength`."""
        return {torch.float32: "F32", torch.bfloat16: "BF16"}[self.kind]

    @property
    def traits(self) -> Traits:
        """See `Traits`."""
        return Traits(raw=self.kind == torch.float32)

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        return schema

    def encode(self, schema: Schema, values: Float32[Tensor, " d"], scratch: Scratch | None = None) -> Payload:
        """See `Codec`; for fp32 on the CPU, the result is a view of `values`."""
        if self.dtype == "F32" and values.device.type == "cpu":
            items = values
        else:
            items = host_bytes(data_bytes(schema, self.dtype), values.device, scratch).view(self.kind)
            for part, sent in zip(torch.split(values, _AT_A_TIME), torch.split(items, _AT_A_TIME), strict=True):
                sent.copy_(part if part.device.type == "cpu" else part.to(self.kind))  # a GPU rounds before the copy
        return Payload(write_header(schema, self.dtype), items.view(torch.uint8).numpy().data)

    def view(self, layout: Layout, data: memoryview) -> Float32[Tensor, " d"] | None:
        """See `Codec`; returns a view only for fp32 tensors in ASCII name order."""
        if self.dtype != "F32" or not layout.canonical:
            return None
        return torch.frombuffer(data, dtype=torch.float32)

    def decode_into(self, layout: Layout, data: memoryview, out: Float32[Tensor, " d"]) -> None:
        """See `Codec`."""
        received, item, start = torch.frombuffer(data, dtype=self.kind), ITEM_BYTES[self.dtype], 0
        if layout.canonical:
            _widen(received, out)
            return
        for name in sorted(layout.spans):
            first, end = (byte // item for byte in layout.spans[name])
            _widen(received[first:end], out[start : start + end - first])
            start += end - first

    def round_trip(self, schema: Schema, values: Float32[Tensor, " d"]) -> None:
        """See `DeviceCodec`."""
        for part in torch.split(values, _AT_A_TIME):
            part.copy_(part.to(self.kind))


def _widen(received: Tensor, out: Float32[Tensor, " n"]) -> None:
    """Copy values from the host to `out`. bf16 values become fp32 on the device, so that half as many bytes cross."""
    if received.dtype == out.dtype:
        out.copy_(received)
        return
    for part, wide in zip(torch.split(received, _AT_A_TIME), torch.split(out, _AT_A_TIME), strict=True):
        wide.copy_(part.to(out.device))
