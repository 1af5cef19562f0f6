"""What the hostile miners of a simulation compute for their attack: ordered work, with or without a shortcut."""

import threading
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import numpy as np
from msgspec import structs
from torch import Tensor

from fedgpt2.batch import Batch, BatchLike
from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.miner.order_checks import answer_codec
from fedgpt2.miner.trainer import KeptModel, Trainer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.step_log import StepLog
from fedgpt2.tools.simulate.attacks.base import (
    Logged,
    Shortcut,
    with_marks,
)
from fedgpt2.tools.simulate.attacks.false_logs import taking
from fedgpt2.tools.simulate.honest_miners import computed
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.gradient.strategy import for_batches
from fedgpt2.training.optim.diloco import OwnWeights
from fedgpt2.types import Hotkey


class HostileWork:
    """Gives `RoundView.work` and `RoundView.gradient`. The miners share one `trainer`, and compute nothing ahead."""

    # of the round, set by `begin`
    _orders: Sequence[Order]
    _weights: Tensor
    _halt: threading.Event

    def __init__(self, trainer: Trainer, read: Callable[[Order], Batch], states: Mapping[Hotkey, KeptStates]) -> None:
        """`read` returns the windows of an order. `states`: those that each miner keeps for exact checks."""
        self._states = states
        self._steps: dict[str, StepLog | None] = {}  # of the miners that have worked in this round
        self._trainer = trainer
        self._read = read
        self._cheating_model = KeptModel()  # a shortcut binds the trainer's model to other weights
        self._own: defaultdict[str, OwnWeights] = defaultdict(OwnWeights)
        self._fragments: dict[int, Logged] = {}

    def begin(self, orders: Sequence[Order], weights: Tensor, halt: threading.Event) -> None:
        """Begin a round with one order for each hostile miner."""
        self._orders = orders
        self._weights = weights
        self._halt = halt
        self._fragments = {}
        self._steps = {}
        for order in orders:
            if not algorithm_of_order(order).unsent_steps(order):
                self._own[order.receiver].forget()  # also if the attack computes nothing in this round

    def work(self, i: int, shortcut: Shortcut | None) -> Logged:
        """See `RoundView.work`. A fragment can be handed in only once, so later calls get a copy of it."""
        order = self._orders[i]
        if not algorithm_of_order(order).fragment(order):
            return self._work(order, shortcut)
        if i not in self._fragments:
            self._fragments[i] = self._work(order, shortcut)
        return Logged(self._fragments[i].row.clone(), self._fragments[i].log)

    def steps(self, i: int) -> StepLog | None:
        """See `RoundView.steps`."""
        return self._steps.get(self._orders[i].receiver)

    def gradient(self, weights: Tensor, windows: BatchLike) -> Tensor:
        """See `RoundView.gradient`.

        If answers are fragments, a miner's own text gives its answer, and other text that fragment of its gradient.
        """
        order = self._orders[0]
        assigned = [self._read(each) for each in self._orders]
        windows = with_marks(windows, assigned)
        if not algorithm_of_order(order).fragment(order):
            unlogged = structs.replace(order, ext={**(order.ext or {}), "log": None})
            return computed(self._trainer, unlogged, weights, windows, self._halt)[0]
        for i, each in enumerate(assigned):
            if np.array_equal(windows.tokens, each.tokens):
                return self.work(i, None).row
        schema = order.model.schema()
        row = self._plain_gradient(weights, windows)
        codec.round_trip(answer_codec(order, schema), schema, row)
        return row

    def _work(self, order: Order, shortcut: Shortcut | None) -> Logged:
        trainer = replace(self._trainer, states=self._states[Hotkey(order.receiver)])
        if shortcut:
            trainer = replace(trainer, strategy=taking(shortcut, self._plain_gradient), model=self._cheating_model)
        own = self._own[order.receiver]
        row, result = computed(trainer, order, self._weights, self._read(order), self._halt, own=own)
        self._steps[order.receiver] = result.steps
        return Logged(row, result.log)

    def _plain_gradient(self, weights: Tensor, windows: Batch) -> Tensor:
        shape = self._orders[0].model
        out = FlatState(shape.schema())
        model = self._trainer.model_with(shape, FlatState(out.schema, weights))
        for_batches(self._trainer.strategy)(model, windows, out=out, stop=self._halt)
        return out.flat
