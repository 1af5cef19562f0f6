"""The plain training loop: one gradient and one optimizer step for each batch.

Miners that take local steps run it, whether they are real or simulated, and so does `fedgpt2 train` on its own device.
"""

import math
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.errors import Culprit, Reason, Refused

if TYPE_CHECKING:
    from fedgpt2.model.flat_state import FlatState
    from fedgpt2.model.network import Network
    from fedgpt2.training.gradient.strategy import Queue, Strategy
    from fedgpt2.training.optim.flat_optimizer import FlatOptimizer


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
    after_step: Callable[[], None] = lambda: None,
    tokens_left: float = math.inf,
) -> Iterator[TakenStep]:
    """Take one optimizer step in place for each batch, and yield what each has trained on.

    In the fast way of a GPU, the host only launches the steps, and yields them together when it has fetched their
    results: after the last one, or before an error.

    `model`: bound to `optimizer.weights`.
    `batches`: the sequences and the learning rate of each step.
    `strategy`: computes a gradient.
    `optimizer`: clips and applies it.
    `gradient`: a buffer on the device of the weights.
    `stop`: ends the work with Refused(cancelled).
    `after_step`: is called when a step is launched, so that its kernels find the weights of that step.
    `tokens_left`: until the end of the run; a short rest is not worth compiling.

    Raises the errors of `strategy`, and Refused(non_finite) for a gradient with NaN or Inf. The weights are then those
    of the last whole step.
    """
    queue: Queue | None = strategy.queue(model, gradient, stop, tokens_left) if hasattr(strategy, "queue") else None
    can_enqueue = optimizer.can_enqueue
    launched: list[TakenStep] = []  # without their loss and norm
    try:
        for windows, lr in batches:
            batch = Batch.of(windows)
            loss = queue(batch) if queue else strategy(model, batch, out=gradient, stop=stop).loss
            step = TakenStep(math.nan, batch.n_tokens, batch.n_targets, math.nan, lr)
            if can_enqueue and not isinstance(loss, float | int):
                optimizer.enqueue(gradient, lr, loss)
                launched.append(step)
                after_step()
                continue
            yield from _fetched(launched, optimizer)
            norm = optimizer.clip(gradient)
            optimizer.update(gradient, lr)
            after_step()
            yield step._replace(loss=float(loss), norm=norm)
    finally:
        yield from _fetched(launched, optimizer)


def _fetched(launched: list[TakenStep], optimizer: "FlatOptimizer") -> Iterator[TakenStep]:
    """Empty `launched`, and yield its steps with their results. Raises Refused(non_finite) at one that was skipped."""
    steps = launched.copy()
    launched.clear()
    results = optimizer.fetch()
    for step, (loss, norm) in zip(steps, results, strict=False):
        yield step._replace(loss=loss, norm=norm)
    if len(results) < len(steps):
        raise Refused(Reason.NON_FINITE, "the gradient is not finite", Culprit.VALIDATOR)
