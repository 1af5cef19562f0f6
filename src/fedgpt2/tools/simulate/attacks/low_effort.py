"""Attacks on pay: gradients and work logs that took less work than was ordered.

The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.

Letters: f hostile miners, d parameters, n windows of l tokens.
"""

import threading
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import cast

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.config import Limits
from fedgpt2.errors import UsageError
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState
from fedgpt2.model.tokenizer.base import Tokens, token_dtype
from fedgpt2.model_spec import TensorRole
from fedgpt2.protocol.work_log import log_request
from fedgpt2.tools.simulate.attacks.base import (
    Attack,
    Gradients,
    Logged,
    LoggedAttack,
    RoundView,
    Shortcut,
    distinct,
    with_marks,
)
from fedgpt2.training.gradient.strategy import Result, Strategy
from fedgpt2.types import ModelShape
from fedgpt2.validator.aggregation.gram import norm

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


# --- Attacks on pay: each leaves out a part of the ordered work, and tries to look as if it had done all.
# A simulation shows what they send, not what they save: some compute the whole gradient and then discard a part.
# Letters: d parameters, v vocabulary, c width.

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


# --- Attacks on the work log: logs that took less work than was ordered, and honest logs beside other answers.
# A simulation shows what they send, not what they save: some compute the whole gradient and then discard a part.

_Cheat = Callable[[RoundView, Gradients, Tensor, Tokens], Tensor]  # a `Shortcut` that also sees the round
_Send = Callable[[RoundView], Sequence[Logged]]


def taking(shortcut: Shortcut, gradients: Callable[[Tensor, Batch], Tensor]) -> Strategy:
    """Return a strategy that takes a shortcut."""

    @takes_batch
    def strategy(model: Network, batch: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        def true(weights: Tensor, windows: Tokens) -> Tensor:
            return gradients(weights, with_marks(windows, [batch]))

        out.flat.copy_(shortcut(true, model.weights.flat.cpu(), batch.tokens))
        return Result(0.0, batch.n_tokens)

    return strategy


def with_honest_log(build: Callable[[], Attack]) -> LoggedAttack:
    """Build an attack that sends gradients, and let its miners also do the ordered work, for the log."""
    attack = build()

    def send(view: RoundView) -> list[Logged]:
        rows = cast("Sequence[Tensor]", attack(view))
        return [Logged(row, _work(view, i).log) for i, row in enumerate(rows)]

    return LoggedAttack(send)


def _work(view: RoundView, i: int, shortcut: Shortcut | None = None) -> Logged:
    if view.work is None:
        raise UsageError("attacks with a work log need `fedgpt2 simulate`")
    return view.work(i, shortcut)


def _each_part(cheat: _Cheat) -> _Send:
    return lambda view: [_work(view, i, partial(cheat, view)) for i in range(view.f)]


def _beginnings(share: float, view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
    tokens = max(1, int(share * (windows.shape[1] - 1)))
    return gradients(weights, windows[:, : tokens + 1])


def _halves_at_start(view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
    return _beginnings(0.5, view, gradients, view.weights, windows)


def _half_windows(view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
    drawn = torch.randperm(max(2, len(windows)), generator=view.rng)[: max(1, len(windows) // 2)].numpy()
    if drawn[0] >= len(windows):  # a single window is skipped every second time
        return torch.zeros_like(view.weights)
    return gradients(weights, windows[drawn])


def _without(
    roles: Sequence[TensorRole], view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens
) -> Tensor:
    spec = view.orders[0].model.spec()
    gradient = FlatState(spec.schema, gradients(weights, windows))
    for name in spec.names(*roles):
        gradient.views[name].zero_()
    return gradient.flat


def _old_weights(view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
    return gradients(view.weights if view.before is None else view.before, windows)


def _narrow(view: RoundView, gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
    """Compute with half of each block's heads and hidden units: nothing reads the others."""
    spec = view.orders[0].model.spec()
    kept = FlatState(spec.schema, torch.ones_like(view.weights))
    for name in spec.names("matrix"):
        if (tensor := spec.tensors[name]).residual:
            kept.views[name].chunk(2, 1 - tensor.output_axis)[1].zero_()
    return gradients(weights * kept.flat, windows).mul_(kept.flat)


def _copied(view: RoundView) -> list[Logged]:
    """Let the first miner work; the others send its log, and its answer with noise."""
    row, log = _work(view, 0)
    sent = [Logged(row, log)]
    for order, noise in zip(view.orders[1:], view.noise(), strict=False):
        request = log_request(order)
        parts = len(request.parts(order.n_windows)) if request else 0
        copy = None if log is None else np.resize(log, (parts, log.shape[1]))
        sent.append(Logged(torch.add(row, noise, alpha=float(row.norm())), copy))
    return sent


def _repeated(view: RoundView) -> list[Logged]:
    def shortcut(kept: list[Tensor], gradients: Gradients, weights: Tensor, windows: Tokens) -> Tensor:
        if not kept:
            kept.append(gradients(weights, windows))
        return kept[0]

    return [_work(view, i, partial(shortcut, [])) for i in range(view.f)]


CHEATS: Sequence[tuple[str, _Send, str]] = (
    ("log_quarter", _each_part(partial(_beginnings, 0.25)), "a log of the first quarter of each sequence"),
    ("log_half", _each_part(_halves_at_start), "a log of the first half of each sequence, at the order's weights"),
    ("log_most", _each_part(partial(_beginnings, 0.75)), "a log of three quarters of each sequence"),
    ("log_half_windows", _each_part(_half_windows), "a log of half of the sequences of each part"),
    ("log_no_embedding", _each_part(partial(_without, ("embedding", "head"))), "no gradient for the embedding"),
    ("log_activations", _each_part(partial(_without, ("matrix",))), "no gradient for the blocks' matrices"),
    ("log_old_weights", _each_part(_old_weights), "a log from the weights of the round before"),
    ("log_narrow", _each_part(_narrow), "a log from half of each block's heads and hidden units"),
    ("log_copied", _copied, "one works, and the others send its log"),
    ("log_repeated", _repeated, "the gradient of the first part for all parts"),
)
