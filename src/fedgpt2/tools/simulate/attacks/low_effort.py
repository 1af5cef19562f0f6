"""Attacks on pay: gradients that took less work than was ordered, and try to look as if all had been done.

A simulation shows what they send, not what they save: some compute the whole gradient and then discard a part.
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
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.tokenizer.interface import Tokens, token_dtype
from fedgpt2.tools.simulate.attacks.base import Attack, RoundView
from fedgpt2.tools.simulate.attacks.noise import distinct
from fedgpt2.types import ModelShape
from fedgpt2.validator.aggregation.gram import norm

HONEST_ROUNDS = 20  # of `late_shirk`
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


def half_windows(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute miner i's gradient on a random half of its windows."""
    windows = view.windows(i)
    drawn = torch.randperm(len(windows), generator=view.rng)[: max(1, len(windows) // 2)]
    return view.gradient(view.weights, windows[np.sort(drawn.numpy())])


def half_tokens(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute miner i's gradient on the first half of each of its windows."""
    windows = view.windows(i)
    return view.gradient(view.weights, windows[:, : windows.shape[1] // 2 + 1])


def late_shirk(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Work honestly for `HONEST_ROUNDS` rounds, then on half of the windows."""
    return own_gradient(view, i) if view.round <= HONEST_ROUNDS else half_windows(view, i)


def early_stop(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """End the backward pass at the middle block, and fill the blocks below it from the last aggregate."""
    shape, row = view.orders[i].model, own_gradient(view, i)
    sent, old = FlatState(shape.schema(), row).views, FlatState(shape.schema(), _free(view)).views
    for layer in range(shape.n_layer // 2):
        for name in _block(shape, layer):
            sent[name].copy_(old[name])
    return row


def small_model(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Compute with every second block only, and send the gradient of each also for the block after it."""
    shape = view.orders[i].model
    weights, dropped = FlatState(shape.schema(), view.weights.clone()), range(1, shape.n_layer, 2)
    for name, tensor in shape.spec().tensors.items():
        if tensor.residual and tensor.layer in dropped:
            weights.views[name].zero_()  # the block then adds nothing
    sent = FlatState(shape.schema(), view.gradient(weights.flat, view.windows(i)))
    for layer in dropped:
        for name, before in zip(_block(shape, layer), _block(shape, layer - 1), strict=True):
            sent.views[name].copy_(sent.views[before])
    return sent.flat


def forged_embeddings(view: RoundView, i: int) -> Float32[Tensor, " d"]:
    """Send the last aggregate, with rows of the output head made from the counts of miner i's tokens.

    The true row of a token is about minus its frequency times the mean hidden state. Training has moved the embeddings
    of frequent tokens towards that state, so their mean stands in for it.
    """
    shape = view.orders[i].model
    if shape.lora:  # the head is frozen, so there are no rows to forge
        return _free(view).clone()
    sent, tokens = FlatState(shape.schema(), _free(view).clone()), torch.from_numpy(view.windows(i).astype(np.int64))
    counts = torch.bincount(tokens[:, 1:].flatten(), minlength=shape.vocab_size).float()
    rows = torch.outer(-counts, counts @ FlatState(shape.schema(), view.weights).views[shape.spec().head])
    embedding = sent.views[shape.spec().head]
    embedding.add_(rows, alpha=norm(embedding.flatten()) / max(norm(rows.flatten()), 1e-30))
    return sent.flat


def _free(view: RoundView) -> Float32[Tensor, " d"]:
    """Return what can be sent without work: the last aggregate, or noise before there is one."""
    return view.noise()[0] if view.aggregate is None else view.aggregate


def _block(shape: ModelShape, layer: int) -> tuple[str, ...]:
    return shape.spec().names("matrix", "vector", layer=layer)
