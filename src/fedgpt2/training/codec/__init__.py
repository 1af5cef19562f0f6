"""Codecs encode weights, their changes and gradients as bytes, for the transfer between validator and miners.

CONTRIBUTING.md lists the steps for a new codec.
"""

import torch

from fedgpt2.training.codec.base import (
    CODECS,
    FAMILIES,
    STATE_AND_GRADIENT,
    Codec,
    Payload,
    Scratch,
    check,
    decode,
    decoded_bytes,
    find,
    get,
    is_precise,
    names,
    needs_feedback,
    round_trip,
    sparse,
    traits,
)
from fedgpt2.training.codec.blocks import Blocks
from fedgpt2.training.codec.deadzone import DeadZone
from fedgpt2.training.codec.dense import Dense
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.training.codec.largest import Largest
from fedgpt2.training.codec.signs import Signs

__all__ = [
    "CODECS",
    "Codec",
    "Payload",
    "Scratch",
    "check",
    "decode",
    "decoded_bytes",
    "find",
    "get",
    "is_precise",
    "names",
    "needs_feedback",
    "round_trip",
    "sparse",
    "traits",
]

CODECS.register("fp32", Dense("fp32", torch.float32, relative_error=0.0))
CODECS.register("bf16", Dense("bf16", torch.bfloat16, relative_error=2.0**-8))
CODECS.register("int8", Blocks("int8", 8, STATE_AND_GRADIENT | {"update"}))
CODECS.register("int4", Blocks("int4", 4, frozenset({"gradient", "update"})))
for _kept in (512, 128, 64, 32):
    CODECS.register(f"top{_kept}", Largest(f"top{_kept}", _kept))
for _ratio in (16, 32, 64, 128, 256, 512, 1024, 2048):
    CODECS.register(f"sparse{_ratio}", DeadZone(f"sparse{_ratio}", _ratio))
for _ratio in (32, 64, 128, 256):
    CODECS.register(f"signs{_ratio}", Signs(f"signs{_ratio}", _ratio))
FAMILIES.append(FragmentCodec.named)
