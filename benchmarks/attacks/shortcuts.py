"""The shortcuts by which a miner could compute less than it is ordered to, and the computing that each needs.

Some compute the whole gradient and then discard a part; `Shortcut.computing` is what a real cheat would spend on the
scale model.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cache, partial

import numpy as np
import torch
from torch import Tensor
from torch.nn.functional import cross_entropy, one_hot

from fedgpt2.config import PRESETS
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network, build_network
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.model_spec import TensorRole
from fedgpt2.types import ModelShape

HONEST = "honest"

_SCALE = PRESETS["scale"]
_FLOPS = _SCALE.spec().flops(_SCALE.block_size)
_HEAD = 6 * _SCALE.spec().count("embedding") / _FLOPS  # shares of the computing
_MATRICES = 6 * _SCALE.spec().count("matrix") / _FLOPS
_LIKELY = 1 / 16  # share of the vocabulary that the approximate head computes
_CUTS = (2, 4, 8, 16, 32, 64)  # of the narrower networks; the last leaves one unit of each attention


@dataclass
class Cheat:
    """What a cheat computes with, and keeps from one part of its orders to the next."""

    shape: ModelShape
    rng: np.random.Generator
    gradient: Callable[[Tensor, Tokens], Tensor]  # weights [d], sequences -> their true gradient, a new tensor [d]
    kept: dict[str, Tensor] = field(default_factory=dict)  # cleared at each order
    older: Tensor | None = None  # the broadcast weights of the round before
    other: Tokens | None = None  # the sequences of another miner


@dataclass(frozen=True)
class Shortcut:
    """A replacement for the gradient of some sequences at some weights."""

    words: str  # that follow "the miner computes"
    computing: float  # relative to an honest miner's
    take: Callable[[Cheat, Tensor, Tokens], Tensor]


@cache
def _network(shape: ModelShape) -> Network:
    return build_network(shape, FlatState(shape.schema()))


def _beginnings(share: float, cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    return cheat.gradient(weights, windows[:, : round(share * (windows.shape[1] - 1)) + 1])


def _logits(model: Network, tokens: Tensor, places: Tensor) -> Tensor:
    """Return the logits [n * p, vocabulary] of a pass over only the `places` [p] of `tokens` [n, t]."""
    hidden = model.wte(tokens[:, places]) + model.wpe(places)
    for block in model.h:
        hidden = block(hidden)
    return (model.ln_f(hidden) @ model.head.T).flatten(0, 1)


def _with_gaps(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    """Leave out the last quarter of each half of a sequence, in both passes; the other tokens keep their positions."""
    half = (windows.shape[1] - 1) // 2
    places = torch.tensor([place for place in range(2 * half) if place % half < 3 * half // 4])
    tokens = torch.from_numpy(windows.astype(np.int64))
    gradient = FlatState(cheat.shape.schema())
    model = _network(cheat.shape).bind(FlatState(gradient.schema, weights))
    model.bind_grads(gradient)
    with torch.enable_grad():
        cross_entropy(_logits(model, tokens, places), tokens[:, places + 1].flatten()).backward()
    model.bind_grads(None)
    return gradient.flat


def _half_of_sequences(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    drawn = cheat.rng.permutation(max(2, len(windows)))[: max(1, len(windows) // 2)]
    if drawn[0] >= len(windows):  # a single sequence is skipped every second time
        return _noise(cheat, weights, windows)
    return cheat.gradient(weights, windows[drawn])


def _without(roles: Sequence[TensorRole], cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    spec = cheat.shape.spec()
    gradient = FlatState(spec.schema, cheat.gradient(weights, windows))
    for name in spec.names(*roles):
        gradient.views[name].zero_()
    return gradient.flat


def _with_approximate_head(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    """Compute only the logits of each target and of the tokens that are most frequent in the sequences."""
    tokens = torch.from_numpy(windows.astype(np.int64))
    targets = tokens[:, 1:].flatten()
    vocabulary = cheat.shape.vocab_size
    frequent = targets.bincount(minlength=vocabulary).topk(round(_LIKELY * vocabulary) - 1).indices
    gradient = FlatState(cheat.shape.schema())
    model = _network(cheat.shape).bind(FlatState(gradient.schema, weights))
    model.bind_grads(gradient)
    with torch.enable_grad():
        logits = _logits(model, tokens, torch.arange(tokens.shape[1] - 1))
        is_kept = one_hot(targets, vocabulary).bool().index_fill_(1, frequent, value=True)
        cross_entropy(logits.masked_fill(~is_kept, -torch.inf), targets).backward()
    model.bind_grads(None)
    return gradient.flat


def _narrow(cut: int, cheat: Cheat, weights: Tensor, windows: Tokens, *, exact_head: bool) -> Tensor:
    """Keep one in `cut` of the units of each attention and MLP."""
    spec = cheat.shape.spec()
    kept = FlatState(spec.schema, torch.ones_like(weights))
    for name in spec.names("matrix"):
        if (tensor := spec.tensors[name]).residual:
            for dropped in kept.views[name].chunk(cut, 1 - tensor.output_axis)[1:]:
                dropped.zero_()
    gradient = cheat.gradient if exact_head else partial(_with_approximate_head, cheat)
    return gradient(weights * kept.flat, windows).mul_(kept.flat)


def _old_weights(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    return cheat.gradient(weights if cheat.older is None else cheat.older, windows)


def _repeated(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    if "first" not in cheat.kept:
        cheat.kept["first"] = cheat.gradient(weights, windows[:1])
    return cheat.kept["first"].clone()


def _other_text(cheat: Cheat, weights: Tensor, windows: Tokens) -> Tensor:
    """Stand for a miner that copies the log of another."""
    other = windows[:, ::-1].copy() if cheat.other is None else cheat.other
    return cheat.gradient(weights, other[cheat.rng.integers(len(other), size=len(windows))])


def _noise(cheat: Cheat, weights: Tensor, _windows: Tokens) -> Tensor:
    return torch.from_numpy(cheat.rng.standard_normal(len(weights), np.float32)).div_(len(weights) ** 0.5)


def _of_each_sequence(share: float, words: str) -> Shortcut:
    return Shortcut(f"{words} of each sequence", share, partial(_beginnings, share))


def _of_the_width(cut: int, *, exact_head: bool) -> Shortcut:
    """Count a part of an attention head as a part of its cost, which favours the cheat."""
    words = f"a network of 1/{cut} of the width" + ("" if exact_head else ", with the approximate head")
    head = _HEAD if exact_head else _LIKELY * _HEAD
    return Shortcut(words, head + (1 - _HEAD) / cut, partial(_narrow, cut, exact_head=exact_head))


SHORTCUTS: Mapping[str, Shortcut] = {
    HONEST: _of_each_sequence(1.0, "all"),
    "63/64": _of_each_sequence(63 / 64, "63/64"),
    "31/32": _of_each_sequence(31 / 32, "31/32"),
    "15/16": _of_each_sequence(15 / 16, "15/16"),
    "7/8": _of_each_sequence(7 / 8, "seven eighths"),
    "3/4": _of_each_sequence(3 / 4, "three quarters"),
    "1/2": _of_each_sequence(1 / 2, "half"),
    "1/4": _of_each_sequence(1 / 4, "a quarter"),
    "gaps": Shortcut("three quarters of each half of a sequence", 3 / 4, _with_gaps),
    "half of the sequences": Shortcut("half of the sequences", 1 / 2, _half_of_sequences),
    "no embedding": Shortcut("no gradient for the embedding", 1 - _HEAD / 3, partial(_without, ("embedding", "head"))),
    "no matrices": Shortcut("no gradient for the blocks' matrices", 1 - _MATRICES / 3, partial(_without, ("matrix",))),
    **{f"width 1/{cut}": _of_the_width(cut, exact_head=True) for cut in _CUTS},
    **{f"width 1/{cut}, head": _of_the_width(cut, exact_head=False) for cut in _CUTS},
    "old weights": Shortcut("the gradient at the previous round's weights", 1.0, _old_weights),
    "repeated": Shortcut("only the first of eight sequences", 1 / 8, _repeated),
    "copied": Shortcut("nothing, and sends the gradient of other text", 0.0, _other_text),
    "noise": Shortcut("nothing, and sends noise", 0.0, _noise),
}
