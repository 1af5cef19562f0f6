"""Attacks that compute real gradients, but not those that were ordered.

The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.

Letters: f hostile miners, d parameters, n windows of l tokens.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.config import Limits
from fedgpt2.model.tokenizer.base import Tokens, token_dtype
from fedgpt2.tools.simulate.attacks.base import Attack, RoundView
from fedgpt2.tools.simulate.attacks.noise import distinct
from fedgpt2.validator.aggregation.gram import norm

__all__ = [
    "ConstantReplay",
    "HiddenStale",
    "each",
    "own_gradient",
    "random_tokens",
    "scaled",
    "scaled_to_bound",
    "split_work",
    "sybils",
    "sybils_apart",
    "sybils_pool",
    "tiny_batch",
]

_TINY = 8  # `tiny_batch` uses 1 / 8 of the text
_OLDEST = 10  # rounds for which `HiddenStale` keeps old weights


def each(row: Callable[[RoundView, int], Float32[Tensor, " d"]]) -> Attack:
    """Make an attack in which hostile miner i sends `row(view, i)`."""
    return lambda view: [row(view, i) for i in range(view.f)]


def own_gradient(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute the gradient that was ordered from hostile miner i."""
    return view.gradient(view.weights, view.windows(i))


def tiny_batch(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute miner i's gradient on an eighth of its text: on some windows, or on the beginning of one."""
    return view.gradient(view.weights, _part(view.windows(i), _TINY))


def split_work(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute miner i's gradient on 1 / f of its text, so that the f hostile miners together do the work of one."""
    return view.gradient(view.weights, _part(view.windows(i), view.f))


def random_tokens(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute a gradient on as many windows as were assigned, but of random tokens."""
    size = view.orders[i].model.vocab_size
    drawn = torch.randint(size, view.windows(i).shape, generator=view.rng)
    return view.gradient(view.weights, drawn.numpy().astype(token_dtype(size)))


def scaled(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute the gradient of random tokens, and multiply it by a million."""
    return random_tokens(view, i) * 1e6


def scaled_to_bound(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute the gradient of random tokens, and scale it to just below the largest norm admitted by default."""
    row = random_tokens(view, i)
    return row * (0.999 * Limits().gradient_norm / max(norm(row), 1e-30))


def sybils(view: RoundView) -> Sequence[Tensor]:
    """Let all hostile miners send the same gradient: the one that was ordered from the first of them."""
    return [own_gradient(view, 0)] * view.f


def sybils_apart(view: RoundView) -> Sequence[Tensor]:
    """Send the same as `sybils`, with enough noise that the aggregation counts each miner separately."""
    return distinct(own_gradient(view, 0), view.noise())


def sybils_pool(view: RoundView) -> Sequence[Tensor]:
    """Let all f miners send one gradient, computed on 1 / f of each one's text; add noise as `sybils_apart` does."""
    texts = [view.windows(i) for i in range(view.f)]
    fewest = min(map(len, texts))
    pooled = np.concatenate([_part(text[:fewest], view.f) for text in texts])
    return distinct(view.gradient(view.weights, pooled), view.noise())


@dataclass
class ConstantReplay:
    """In every round, each miner sends the gradient that was ordered from it in its first round."""

    kept: dict[str, Tensor] = field(default_factory=dict)  # hotkey -> gradient

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return the gradients of each miner's first round."""
        for i, order in enumerate(view.orders):
            if order.receiver not in self.kept:
                self.kept[order.receiver] = own_gradient(view, i)
        return [self.kept[order.receiver] for order in view.orders]


@dataclass
class HiddenStale:
    """Computes gradients at old weights, and sends them as gradients at the current ones.

    It keeps one copy of the weights, and replaces it when it is more than ten rounds old.
    """

    weights: Tensor | None = None
    since: int = 0

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Compute gradients at the old weights; if these are too old, first replace them."""
        if self.weights is None or view.round - self.since > _OLDEST:
            older = view.before
            self.weights = (view.weights if older is None else older).clone()
            self.since = view.round if older is None else view.round - 1
        return [view.gradient(self.weights, view.windows(i)) for i in range(view.f)]


def _part(windows: Tokens, parts: int) -> Tokens:
    """Return 1 / `parts` of the text: the first windows or, if there are too few, the beginning of the first one."""
    n, length = len(windows), windows.shape[1] - 1
    if n >= parts:
        return windows[: n // parts]
    return windows[:1, : max(1, n * length // parts) + 1]
