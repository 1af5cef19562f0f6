"""Training by single gradients: the plain loop, and rounds in which each miner sends one.

Miners that take local steps run it, whether they are real or simulated, and so does `fedgpt2 train` on its own device.
"""

import threading
from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.config.conditions import RunConfig
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Algorithm, Work

if TYPE_CHECKING:
    from fedgpt2.model.network import Network
    from fedgpt2.model.state import FlatState
    from fedgpt2.training.gradient.strategy import Strategy
    from fedgpt2.training.optim.flat import FlatOptimizer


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


# --- One gradient a round: miners send the mean gradient of their text, and the validator's optimizer takes the step.


class OneGradient(Algorithm):
    """Synchronous data-parallel training: each miner sends the mean gradient of its sequences."""

    name = "one gradient"
    strategy = STRATEGY
    is_gradient = True
    stateless = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Return True: any round that asks for no other algorithm has this one."""
        return True

    def fits_order(self, order: Order) -> bool:
        """Return True: any order that asks for no other algorithm has this one."""
        return True

    def compute(self, order: Order, work: Work) -> float:
        """Write the mean gradient over all targets of `order` to `work.out`, and return their mean loss."""
        return work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
