"""The interface of gradient strategies, each of which computes the mean gradient of a batch."""

import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import Network
from fedgpt2.protocol.public_detail import PublicDetail


@dataclass(frozen=True)
class Result:
    """What a strategy returns: mean loss (nats per token) over the target tokens, and the tokens computed."""

    loss: float
    tokens: int


@runtime_checkable
class Strategy(Protocol):
    """Computes a gradient. Miners may use any method that gives the mean gradient of the next-token loss.

    Its attribute `takes_masks`, which `takes_batch` sets, says whether it obeys a batch's masks; see `for_batches`.
    """

    def __call__(self, model: Network, batch: Batch, /, *, out: FlatState, stop: threading.Event) -> Result:
        """Overwrite `out` with the mean gradient over the targets of `batch`; with zeros if there is none.

        Raises Refused(cancelled) soon after `stop` is set, and Refused(compute_failed) if the gradient cannot be
        computed; `out` is then undefined.
        """
        ...


Queue = Callable[[Batch], "float | Tensor"]
"""Computes the gradients of successive steps, and returns each loss: as a tensor if the device may still be at work."""


def obeys_masks(strategy: Strategy) -> bool:
    """Whether a strategy has declared that it obeys loss masks and document boundaries."""
    return getattr(strategy, "takes_masks", False)


def masks_refused(name: str) -> Refused:
    """Return the refusal of a masked batch by the function with this `name`."""
    advice = "use --gradient.strategy exact, or take a Batch as examples/plugin_gradient.py does"
    detail = f"this run has loss masks, but {name} takes only tokens; {advice}"
    return Refused(Reason.UNSUPPORTED_STRATEGY, detail, public=PublicDetail.NO_MASKS)


def for_batches(strategy: Callable[..., Result]) -> Strategy:
    """Return a strategy that takes a `Batch`. One without `takes_masks` gets token ids [n, l], and only plain text."""
    if hasattr(strategy, "takes_masks"):
        return strategy

    def with_tokens(model: Network, batch: Batch, *, out: FlatState, stop: threading.Event) -> Result:
        if batch.is_masked:
            raise masks_refused("the miner's strategy")
        return strategy(model, batch.tokens, out=out, stop=stop)

    return with_tokens


def check_stop(stop: threading.Event) -> None:
    """Raise Refused(cancelled) if `stop` is set."""
    if stop.is_set():
        raise Refused(Reason.CANCELLED, "the gradient was cancelled")
