"""The interface of the state that retired algorithms and sparse codecs keep between rounds. `compat` implements it."""

from collections.abc import Callable
from typing import Protocol

from fedgpt2.model.state import FlatState
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.registry import Registry
from fedgpt2.training.optim.flat import FlatOptimizer

__all__ = ["FEEDBACK_STATES", "FeedbackState"]


class FeedbackState(Protocol):
    """A miner's residual for error feedback, and its optimizer. Methods may block on disk and device."""

    optimizer: FlatOptimizer
    residual: FlatState

    def begin(self, order: Order) -> None:
        """Go to the state before the order's round."""

    def save(self, order: Order) -> None:
        """Keep the state after that round."""

    def wait(self) -> None:
        """Wait until `save` no longer uses the device."""

    def take_receipt(self, receipt: Receipt) -> None:
        """Note whether the validator has used an answer."""

    def release(self) -> None:
        """Free the memory until the next `begin`."""

    def release_optimizer(self) -> None:
        """Do so only if there is an optimizer."""

    def close(self) -> None:
        """Write what is only in memory."""


FEEDBACK_STATES: Registry[Callable[..., FeedbackState]] = Registry("state of error feedback")
