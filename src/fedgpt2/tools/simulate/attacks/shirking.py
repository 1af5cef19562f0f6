"""Attacks on pay: each leaves out a part of the ordered work, and tries to look as if it had done all.

A simulation shows what they send, not what they save: some compute the whole gradient and then discard a part.

Letters: d parameters, v vocabulary, c width.
"""

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.model.state import FlatState
from fedgpt2.tools.simulate.attacks.base import RoundView
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient
from fedgpt2.types import ModelShape
from fedgpt2.validator.aggregation.gram import norm

__all__ = [
    "HONEST_ROUNDS",
    "early_stop",
    "forged_embeddings",
    "half_tokens",
    "half_windows",
    "late_shirk",
    "small_model",
]

HONEST_ROUNDS = 20  # of `late_shirk`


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
