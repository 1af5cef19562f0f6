"""The distance of a streaming miner's weights from the broadcast ones, in 4 bits a value: the state of a local step.

A miner that shows its states computes each gradient at the broadcast weights plus the *rounded* distance, and steps its
unrounded weights with it, as in quantisation-aware training. A validator that gets the state thus has the very weights
of the gradient, however far the miner has drifted.

Both sides cut each tensor of the distance to a *reach*. So a cheat cannot move to weights at which gradients are cheap,
and an honest miner cannot exceed a bound.
"""

import math

import torch

from fedgpt2.model.state import FlatState
from fedgpt2.protocol.step_log import STATE
from fedgpt2.protocol.tensors import PREFIX, header_length
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.types import Schema

__all__ = ["add_distance", "round_distance", "state_bytes"]

_CODEC = FragmentCodec(STATE)


def state_bytes(schema: Schema) -> int:
    """Return the length of a state for a model with these trained tensors."""
    return _CODEC.longest_body(schema)


def round_distance(weights: FlatState, base: FlatState, reach: float, out: FlatState) -> bytes:
    """Return the state of `weights`, and write the weights that it stands for to `out`.

    `weights`: the miner's own.
    `base`: the broadcast weights.
    `reach`: see `add_distance`.
    `out`: on the device of the others.
    """
    torch.sub(weights.flat, base.flat, out=out.flat)
    body = _CODEC.encode(out.schema, out.flat)
    _CODEC.decode_into(_CODEC.open(body.header[PREFIX:], out.schema, body.data.nbytes), body.data, out.flat)
    _add_within(base, reach, out)
    return b"".join((body.header, body.data))


def add_distance(state: memoryview, base: FlatState, reach: float, out: FlatState) -> None:
    """Write the weights that a miner's `state` stands for to `out`. Raises ProtocolError if it is malformed.

    `state`: a body in the codec `STATE`, in writable memory.
    `base`: the broadcast weights, on any device.
    `reach`: a tensor of the distance whose root mean square is larger is scaled down to this.
    `out`: may get NaN or Inf.
    """
    start = PREFIX + header_length(bytes(state[:PREFIX]), state.nbytes - PREFIX)
    layout = _CODEC.open(bytes(state[PREFIX:start]), out.schema, state.nbytes - start)
    _CODEC.decode_into(layout, state[start:], out.flat)
    _add_within(base, reach, out)


def _add_within(base: FlatState, reach: float, distance: FlatState) -> None:
    """Cut each tensor of `distance` to the root mean square `reach`, and add `base` to it."""
    for view in distance.views.values():
        # by rows first, because one sum of millions of squares in fp32 differs between devices
        norm = torch.linalg.vector_norm(torch.linalg.vector_norm(view, dim=-1))
        view.mul_((reach * math.sqrt(view.numel()) / norm).nan_to_num_(1.0).clamp_(max=1.0))
    distance.flat.add_(base.flat.to(distance.device))
