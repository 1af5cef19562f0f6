"""Compute an order in its way of training. Real and simulated miners both use this."""

import threading
from dataclasses import dataclass

from fedgpt2.errors import Reason, Refused
from fedgpt2.gradient.log_writer import LogWriter
from fedgpt2.gradient.strategy import Strategy
from fedgpt2.miner.corpus import Windows
from fedgpt2.miner.local_state import LocalState
from fedgpt2.model.network import Network
from fedgpt2.model.state import FlatState
from fedgpt2.optim.flat import FlatOptimizer
from fedgpt2.optim.own_weights import OwnWeights
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.ways import way_of_order
from fedgpt2.ways.base import Way, Work

__all__ = ["Method", "hand_in", "method_for"]


@dataclass(frozen=True)
class Method:
    """How a miner computes one order: its way of training, and the miner's state before the round."""

    order: Order
    way: Way
    state: LocalState | None = None
    optimizer: FlatOptimizer | None = None
    log: LogWriter | None = None  # gets the sketches
    own: OwnWeights | None = None

    def __call__(
        self, model: Network, windows: Windows, *, strategy: Strategy, out: FlatState, stop: threading.Event
    ) -> float:
        """Write the answer for `windows` to `out`; return the mean loss. See `Way.compute`."""
        strategy = self.log.logging(strategy) if self.log else strategy
        try:
            return self.way.compute(self.order, Work(model, windows, strategy, out, stop, self.optimizer, self.own))
        except Refused as refusal:
            if refusal.reason == Reason.NON_FINITE and self.state is not None:
                self.state.release_optimizer()  # its state may not be finite either
            if refusal.reason == Reason.NON_FINITE and self.own is not None:
                self.own.forget()
            raise


def method_for(
    order: Order, state: LocalState | None, log: LogWriter | None = None, own: OwnWeights | None = None
) -> Method:
    """Prepare `state` for `order`, and return how to compute it. `state`: None if the miner keeps none. Blocking.

    `own`: the miner's weights in the order's run; after the last windows, `hand_in` writes the answer from them.
    """
    way = way_of_order(order)
    if way.keeps_weights:
        if state is not None:
            state.release()
        return Method(order, way, log=log, own=own)
    if state is None:
        return Method(order, way, log=log)
    if not way.keeps_optimizer:
        state.release_optimizer()  # the gradient may need the memory
        return Method(order, way, state, log=log)
    state.begin(order)
    return Method(order, way, state, state.optimizer, log)


def hand_in(order: Order, own: OwnWeights | None, out: FlatState) -> None:
    """If `order` asks for a fragment of the miner's `own` change, write that to `out`."""
    if own is not None and (fragment := Fragment.named(order.answer_codecs[0])):
        own.hand_in(fragment, out)
