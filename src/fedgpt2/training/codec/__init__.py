"""Codecs encode weights, their changes and gradients as bytes, for the transfer between validator and miners.

CONTRIBUTING.md lists the steps for a new codec.

    interface, registry   what a codec must offer, and the codecs by name
    dense                 `fp32` and `bf16`
    blocks                `int8` and `int4`
    fragments             one fragment of the values in 1, 2 or 4 bits, for streaming
    masked                integers of 16 bits, for sites that share their noise
    distance              a streaming miner's weights at a local step, for audits
"""

import torch

from fedgpt2.training.codec.blocks import Blocks
from fedgpt2.training.codec.dense import Dense
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.training.codec.interface import (
    STATE_AND_GRADIENT,
    Codec,
    Payload,
    Scratch,
    decode,
    decoded_bytes,
    is_precise,
    round_trip,
)
from fedgpt2.training.codec.masked import Masked
from fedgpt2.training.codec.registry import CODECS, FAMILIES, check, find, get, names, traits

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
    "round_trip",
    "traits",
]

CODECS.register("fp32", Dense("fp32", torch.float32, relative_error=0.0))
CODECS.register("bf16", Dense("bf16", torch.bfloat16, relative_error=2.0**-8))
CODECS.register("int8", Blocks("int8", 8, STATE_AND_GRADIENT | {"update"}))
CODECS.register("int4", Blocks("int4", 4, frozenset({"gradient", "update"})))
FAMILIES.extend([FragmentCodec.named, Masked.named])
