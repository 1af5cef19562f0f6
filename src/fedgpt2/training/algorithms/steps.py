"""The plain training loop: gradient, clipping, optimizer step.

Miners that take local steps run it, whether they are real or simulated, and so does `fedgpt2 train` on its own device.
"""

import threading
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from fedgpt2.batch import Batch, BatchLike

if TYPE_CHECKING:
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState
    from fedgpt2.training.gradient.strategy import Strategy
    from fedgpt2.training.optim.flat import FlatOptimizer

__all__ = ["TakenStep", "take_steps"]


class TakenStep(NamedTuple):
    """What one optimizer step has trained on."""

    loss: float  # mean over its targets, before the step, in nats per token
    tokens: int  # computed
    targets: int
    norm: float  # of the gradient before clipping
    lr: float


def take_steps(
    model: "Network",
    batches: "Iterable[tuple[BatchLike, float]]",
    *,
    strategy: "Strategy",
    optimizer: "FlatOptimizer",
    gradient: "FlatState",
    stop: threading.Event,
) -> Iterator[TakenStep]:
    """Take one optimizer step in place for each batch, and yield after it.

    `model`: bound to `optimizer.weights`.
    `batches`: the sequences and the learning rate of each step.
    `strategy`: computes a gradient.
    `optimizer`: clips and applies it.
    `gradient`: a buffer on the device of the weights.
    `stop`: ends the work with Refused(cancelled).

    Raises the errors of `strategy`, and Refused(non_finite) for a gradient with NaN or Inf. The weights are then those
    of the last whole step.
    """
    for windows, lr in batches:
        batch = Batch.of(windows)
        result = strategy(model, batch, out=gradient, stop=stop)
        norm = optimizer.clip(gradient)
        optimizer.update(gradient, lr)
        yield TakenStep(result.loss, result.tokens, batch.n_targets, norm, lr)
