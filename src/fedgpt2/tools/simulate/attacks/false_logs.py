"""Attacks on the work log: logs that took less work than was ordered, and honest logs beside other answers.

A simulation shows what they send, not what they save: some compute the whole gradient and then discard a part.
"""

import threading
from collections.abc import Callable, Sequence
from functools import partial
from typing import cast

import numpy as np
import torch
from torch import Tensor

from fedgpt2.batch import Batch, takes_batch
from fedgpt2.errors import UsageError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.model.tokenizer.interface import Tokens
from fedgpt2.model_spec import TensorRole
from fedgpt2.protocol.work_log import log_request
from fedgpt2.tools.simulate.attacks.base import (
    Attack,
    Gradients,
    Logged,
    LoggedAttack,
    RoundView,
    Shortcut,
    with_marks,
)
from fedgpt2.training.gradient.strategy import Result, Strategy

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
