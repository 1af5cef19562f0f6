"""The distance of a streaming miner's weights from the broadcast ones, in 4 bits a value: the state of a local step.

A miner that shows its states computes each gradient at the broadcast weights plus the *rounded* distance, and steps its
unrounded weights with it, as in quantisation-aware training. A validator that gets the state thus has the very weights
of the gradient, however far the miner has drifted.

Both sides cut each tensor of the distance to a *reach*. That bounds the weights which a cheat can choose, and an
honest miner cannot exceed the bound.
"""

import math
from collections.abc import Mapping

import torch
from torch import Tensor

from fedgpt2.errors import ProtocolError, Reason
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.step_log import STATE
from fedgpt2.protocol.streaming import BLOCK, FRAGMENTS
from fedgpt2.protocol.tensors import PREFIX, header_length, write_header
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.training.codec.interface import Scratch, host_bytes
from fedgpt2.types import Schema

_CODEC = FragmentCodec(STATE)


def state_bytes(schema: Schema) -> int:
    """Return the length of a state for a model with these trained tensors."""
    return _CODEC.longest_body(schema)


def round_distance(
    weights: FlatState, base: FlatState, reach: float, out: FlatState, scratch: Scratch | None = None
) -> bytes | memoryview:
    """Return the state of `weights`, and write the weights that it stands for to `out`.

    The state crosses from a GPU to the host once, and the GPU decodes its own copy while the host goes on.

    `weights`: the miner's own.
    `base`: the broadcast weights.
    `reach`: see `add_distance`.
    `out`: on the device of the others.
    `scratch`: with a GPU, the result is a view of it, and lasts only until its next use. On a CPU, it is `bytes`.
    """
    shapes = _CODEC.tensors(out.schema)
    sizes = [size for (size,) in shapes.values()]
    data = out.flat.new_empty(sum(sizes), dtype=torch.uint8)
    tensors = dict(zip(shapes, torch.split(data, sizes), strict=True))
    torch.sub(weights.flat, base.flat, out=out.flat)
    _CODEC.pack(out.flat, tensors)
    state = _on_host(write_header(shapes, _CODEC.dtype), data, scratch)
    _add_within(tensors, base, reach, out)
    return state


def _on_host(header: bytes, data: Tensor, scratch: Scratch | None) -> bytes | memoryview:
    """Return `header` followed by `data`, which is uint8 on any device."""
    if data.device.type == "cpu":
        return b"".join((header, data.numpy().data))
    host = host_bytes(len(header) + len(data), data.device, scratch)
    host[len(header) :].copy_(data)
    state: memoryview = host.numpy().data
    state[: len(header)] = header
    return state


def add_distance(state: memoryview, base: FlatState, reach: float, out: FlatState) -> None:
    """Write the weights that a miner's `state` stands for to `out`. Raises ProtocolError if it is malformed.

    `state`: a body in the codec `STATE`, in writable memory.
    `base`: the broadcast weights, on any device.
    `reach`: a tensor of the distance whose root mean square is larger is scaled down to this.
    `out`: may get NaN or Inf.
    """
    if state.nbytes < PREFIX:
        raise ProtocolError(f"a state of {state.nbytes} bytes has no header", Reason.WRONG_LENGTH)
    start = PREFIX + header_length(bytes(state[:PREFIX]), state.nbytes - PREFIX)
    layout = _CODEC.open(bytes(state[PREFIX:start]), out.schema, state.nbytes - start)
    _add_within(_CODEC.received(layout, state[start:], out.device), base, reach, out)


def _add_within(tensors: Mapping[str, Tensor], base: FlatState, reach: float, out: FlatState) -> None:
    """Decode the `tensors` of a state into `out`, cut each to the root mean square `reach`, and add `base`.

    It goes through the weights in ranges of whole blocks, so that a device needs no room for a further copy of them.
    """
    limits = torch.tensor([reach * math.sqrt(math.prod(shape)) for shape in out.schema.values()], device=out.device)
    blocks = STATE.blocks(len(out.flat))
    at_once = -(-blocks // FRAGMENTS)
    ranges = torch.split(out.flat, at_once * BLOCK)
    for index, values in enumerate(ranges):
        rows = slice(index * at_once, (index + 1) * at_once)
        _CODEC.unpack({name: each.view(blocks, -1)[rows].view(-1) for name, each in tensors.items()}, values)
    views = out.views.values()
    # by rows first, because one sum of millions of squares in fp32 differs between devices
    norms = torch.stack([torch.linalg.vector_norm(torch.linalg.vector_norm(view, dim=-1)) for view in views])
    factors = norms.reciprocal_().mul_(limits).nan_to_num_(1.0).clamp_(max=1.0)
    for view, factor in zip(views, factors.unbind(), strict=True):
        view.mul_(factor)
    for values, start in zip(ranges, torch.split(base.flat, at_once * BLOCK), strict=True):
        values.add_(start.to(out.device))
