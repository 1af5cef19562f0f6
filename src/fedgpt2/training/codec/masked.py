"""The codec `masked`, for the answers of sites that share their noise. No setting chooses it.

Such an answer has an integer of 16 bits for each value of the adapters' second factors. They have no meaning before
all answers are added up, so they simply stand at the beginning of the vector, and the rest of that is 0.
"""

from collections.abc import Mapping, Set
from math import prod

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.training.codec.interface import Packed, Role
from fedgpt2.types import Schema

MASKED = "masked"


class Masked(Packed):
    """A `Codec` that is lossless for such vectors."""

    name = MASKED
    roles: Set[Role] = frozenset({"gradient"})
    relative_error = 0.0

    @classmethod
    def named(cls, name: str) -> "Masked | None":
        """Return the codec if `name` is its own."""
        return cls() if name == MASKED else None

    def tensors(self, schema: Schema) -> Schema:
        """See `FixedLength`."""
        return {"values": (2 * sum(prod(shape) for name, shape in schema.items() if ".lora_B." in name),)}

    def pack(self, values: Float32[Tensor, " d"], tensors: Mapping[str, Tensor]) -> None:
        """See `Packed`."""
        sent = tensors["values"]
        sent.copy_(values[: len(sent) // 2].short().view(torch.uint8))

    def unpack(self, tensors: Mapping[str, Tensor], out: Float32[Tensor, " d"]) -> None:
        """See `Packed`."""
        received = tensors["values"].view(torch.int16)
        out.zero_()[: len(received)] = received
