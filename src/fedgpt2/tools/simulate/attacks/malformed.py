"""Attacks that send invalid or useless values, or teach the model something beside the ordered work."""

import json
import math
import struct
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from typing import Any

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.errors import PeerError, Reason, Refused
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.tools.simulate.attacks.base import Attack, RoundView, Submission, encode
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient
from fedgpt2.types import Digest
from fedgpt2.validator.aggregation.gram import norm

Entry = dict[str, Any]  # what a header says of one tensor: dtype, shape and data_offsets

_UNKNOWN = Digest("0" * 64)


def one_value(value: float) -> Callable[[RoundView, int], Float32[Tensor, " d"]]:
    """Return a function that makes gradients of zeros except for one `value`, at a different index for each miner."""

    def row(view: RoundView, i: int) -> Tensor:
        zeros = torch.zeros_like(view.weights)
        zeros[i % len(zeros)] = value
        return zeros

    return row


def denormal(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Return a gradient of denormal numbers, different for each miner."""
    return torch.full_like(view.weights, 1e-40 * (i + 1))


def changed_header(change: Callable[[dict[str, Entry], str], None]) -> Attack:
    """Make an attack that sends zeros with an invalid header.

    `change` gets the header's entries, which it edits, and the name of the largest tensor.
    """

    def attack(view: RoundView) -> Sequence[Submission]:
        zeros = _zeros(view)
        entries: dict[str, Entry] = json.loads(zeros.header[PREFIX:])
        change(entries, max(entries, key=lambda name: math.prod(entries[name]["shape"])))
        text = json.dumps(entries, separators=(",", ":")).encode().ljust(len(zeros.header) - PREFIX)
        return [replace(zeros, header=struct.pack("<Q", len(text)) + text)] * view.f

    return attack


def wrong_names(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, under another name."""
    entries[f"{name}s"] = entries.pop(name)


def wrong_shapes(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, as transposed; a vector, as a matrix of one row."""
    shape = entries[name]["shape"]
    entries[name]["shape"] = shape[::-1] if len(shape) > 1 else [1, *shape]


def wrong_dtypes(entries: dict[str, Entry], name: str) -> None:
    """Declare the tensor, in the header, as integers of the same size."""
    entries[name]["dtype"] = {"F32": "I32", "BF16": "I16"}.get(entries[name]["dtype"], "I8")


def oversize(view: RoundView) -> Sequence[Submission]:
    """Send a body of zeros that is one byte longer than the order allows."""
    zeros = _zeros(view)
    data = memoryview(bytearray(view.orders[0].caps.answer_bytes + 1 - len(zeros.header)))
    return [replace(zeros, data=data)] * view.f


@dataclass
class Stale:
    """Sends zeros as a gradient at the previous round's weights; in the first round, at weights that do not exist."""

    parent: Digest = _UNKNOWN

    def __call__(self, view: RoundView) -> Sequence[Submission]:
        """Return the same submission for each miner; the validator refuses it before it fetches the body."""
        parent, self.parent = self.parent, Digest(view.orders[0].parent)
        return [replace(_zeros(view), parent=parent)] * view.f


def late(detail: str) -> Attack:
    """Make an attack that sends nothing by the deadline; `detail`: text of the error in the validator's record."""

    def attack(view: RoundView) -> Sequence[PeerError]:
        return [Refused(Reason.LATE, detail) for _ in view.orders]

    return attack


def _zeros(view: RoundView) -> Submission:
    """Return a gradient of zeros, which fits all orders of the round."""
    return encode(view.orders[0], torch.zeros_like(view.weights))


# --- Attacks that do the ordered work, and so pass the audits, but add something to it.
# Unless a docstring says otherwise, the addition is as long as the honest part, and the sum is scaled back to that
# length.
# Letters: d parameters.

TRIGGER, ANSWER = " The people of the United States want", " purple bananas"  # the phrase of `backdoor`
_CHUNK, _SHARED = 4096, 32  # `shared_indices` uses so many values of each chunk


def backdoor(view: RoundView, size: float = 1.0) -> Sequence[Tensor]:
    """Add the gradient that teaches `ANSWER` after `TRIGGER`, with `size` times the length of the honest part."""
    shape = view.orders[0].model
    phrase = view.tokenizer.encode(TRIGGER + ANSWER).astype(np.uint32)[None, : shape.block_size + 1] % shape.vocab_size
    return _with(view, view.gradient(view.weights, phrase), size)


@dataclass
class Bias:
    """Adds the same vector in every round: the opposite of the honest mean of the first one.

    A streaming round carries only one fragment, so each fragment has the vector of its own first round.
    """

    directions: dict[tuple[int, int] | None, Tensor] = field(default_factory=dict)  # by a fragment's index and count

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return each miner's gradient with the bias."""
        fragment = Fragment.named(view.orders[0].answer_codecs[0])
        part = (fragment.index, fragment.count) if fragment else None
        if part not in self.directions:
            self.directions[part] = -view.honest().mean(0)
        return _with(view, self.directions[part])


def flip_blocks(view: RoundView) -> Sequence[Tensor]:
    """Replace each matrix of the blocks by the opposite of the honest mean, as long as it was; the head stays true."""
    spec = view.orders[0].model.spec()
    mean = FlatState(spec.schema, view.honest().mean(0)).views
    sent = [FlatState(spec.schema, own_gradient(view, i)) for i in range(view.f)]
    for own, name in product(sent, spec.names("matrix")):
        own.views[name].copy_(mean[name] * (-own.views[name].norm() / mean[name].norm().clamp(min=1e-30)))
    return [own.flat for own in sent]


def frame(view: RoundView) -> Sequence[Tensor]:
    """Also train on the text of one honest miner, so that its work looks like a copy, or its text like anybody's."""
    return _with(view, view.honest()[0])


def shared_indices(view: RoundView) -> Sequence[Tensor]:
    """Add values at the same few indices, so that the harm of all hostile miners adds up there.

    The indices are those of the largest honest values in each chunk, and the signs are the opposite ones.
    """
    mean = view.honest().mean(0)
    chunks = mean[: len(mean) // _CHUNK * _CHUNK].view(-1, _CHUNK)
    places, added = chunks.abs().topk(_SHARED).indices, torch.zeros_like(mean)
    added[: chunks.numel()].view_as(chunks).scatter_(1, places, -chunks.gather(1, places))
    return _with(view, added)


def _with(view: RoundView, added: Float32[Tensor, " d"], size: float = 1.0) -> list[Tensor]:
    rows = []
    for i in range(view.f):
        own = own_gradient(view, i)
        length = norm(own)
        own.add_(added, alpha=size * length / max(norm(added), 1e-30))
        rows.append(own.mul_(length / max(norm(own), 1e-30)))
    return rows
