"""Attacks that do the ordered work, and so pass the audits, but add something to it.

Unless a docstring says otherwise, the addition is as long as the honest part, and the sum is scaled back to that
length.
Letters: d parameters.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import product

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.tools.simulate.attacks.base import RoundView
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient
from fedgpt2.validator.aggregation.gram import norm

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
