"""The state that a miner keeps between the rounds of a run, if the run uses local steps or sparse gradients.

The residual is what lossy encoding left out of earlier answers; it is added to the next answer (error feedback). With
local steps, the miner also has an optimizer. Both are kept after each answer (`saved_states`). If a round is repeated,
or after a restart, the miner goes back to the state before that round, or to the closest one that it still has.

A residual of gradients decays with every round, because the weights move away from where these gradients were taken.
Rare rows of the embedding would otherwise arrive late and in bursts, which Adam enlarges to full steps. (The
validator's residual of updates must not decay, because its steps were already taken.)

With local steps, it does not. So if a receipt says that an answer was not used, its effect on the residual is undone.
Otherwise the values that earlier rounds had left for this answer would be lost. This happens before the round after the
next one, when the receipt has arrived: miners already compute the next round while the validator judges this one.
"""

import logging
import math
from collections.abc import Callable
from functools import partial
from pathlib import Path

import torch

from fedgpt2.compat.algorithms.saved_states import RecentStates, SavedStates, run_name
from fedgpt2.config import Optimizer
from fedgpt2.errors import RunDirectoryError
from fedgpt2.model.state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.system.storage.budget import WriteBudget
from fedgpt2.system.storage.checkpoints import Checkpoint
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.training.optim.flat import FlatOptimizer, local_optimizer
from fedgpt2.types import ModelShape

__all__ = ["LocalState"]

_LOGGER = logging.getLogger(__name__)
_DECAY = 0.5  # of a residual of gradients, per round
_REMEMBERED = 30  # rounds after which such a residual counts as 0
_UNDONE = "undone"  # in a saved round: what was added to the residual before the answer, to undo an earlier one


class LocalState:
    """The miner's residual and optimizer in the current run. Methods may block on disk and device."""

    optimizer: FlatOptimizer  # only with local steps
    residual: FlatState  # what lossy encoding left out of earlier answers; on the device

    def __init__(
        self,
        folder: Path | None,
        device: torch.device,
        optimizer: Callable[[FlatState, ModelSpec], FlatOptimizer] = local_optimizer,
        budget: WriteBudget | None = None,
    ) -> None:
        """`folder`: for saved states; None: nothing is saved. `optimizer` serves orders that state none.

        With a `budget`, states are written by time and beside the work; without, `save` writes each one.
        """
        self._saved: SavedStates | None = None
        if folder is not None:
            self._saved = SavedStates(folder) if budget is None else RecentStates(folder, budget)
        self._device = device
        self._new_optimizer = optimizer
        self.run: tuple[str, str, ModelShape] | None = None  # whose state is in memory
        self._round = 0
        self._trains = False  # whether it has an optimizer
        self._settings: Optimizer | None = None  # that the orders state for it
        self._answers = 0  # number of answers in the run that the state in memory follows
        self._undone = 0  # round of the last answer whose effect on the residual in memory was undone
        self._change: FlatState | None = None  # what was added for that, until the next answer is saved

    def begin(self, order: Order) -> None:
        """Bring `optimizer` and `residual` to the state before the order's round: keep, load or create them."""
        self.wait()
        run = order.sender, order.run_id, order.model
        trains = algorithm_of_order(order).keeps_optimizer
        settings = algorithm_of_order(order).miner_optimizer(order)
        if run != self.run or order.round <= self._round or trains != self._trains or settings != self._settings:
            self.release()
            self.residual, self._trains = FlatState(order.model.schema()).to(self._device), trains
            self._settings = settings
            if self._trains:
                build = partial(FlatOptimizer, settings) if settings else self._new_optimizer
                self.optimizer = build(self.residual.clone(), order.model.spec())
            self._round, self._answers, self._undone, self._change = 0, 0, 0, None
            self._load(order)
        if self._trains:
            self._undo_unused(order)
        else:
            self._decay(abs(order.round - self._round))
        self.run, self._round = run, order.round

    def wait(self) -> None:
        """Wait until the state after the last answer is copied from the device. Raises torch's errors of that copy."""
        if self._saved is not None:
            self._saved.wait()

    def release(self) -> None:
        """Free the memory of optimizer and residual; `begin` loads them again."""
        self.run = None
        for name in ("optimizer", "residual"):
            self.__dict__.pop(name, None)

    def release_optimizer(self) -> None:
        """Free the memory of a state for local steps."""
        if self._trains:
            self.release()

    def close(self) -> None:
        """Write the states that are only in memory. Call it before the program ends."""
        if self._saved is not None:
            self._saved.close()

    def take_receipt(self, receipt: Receipt) -> None:
        """Store whether the validator used the answer of a saved round."""
        if self._saved is not None and not (receipt.applied and receipt.weight):
            self._saved.mark_unused(run_name(receipt), receipt.round)

    def save(self, order: Order) -> None:
        """Save the state after the round of `order`. It must stay unchanged until the next `begin`."""
        self._answers += 1
        if self._saved is None:
            return
        steps, moments = (self.optimizer.steps, self.optimizer.tensors()) if self._trains else (0, {})
        further = {} if self._change is None else {_UNDONE: self._change.views}
        state = Checkpoint(self.residual.views, moments, {"steps": steps, "answers": self._answers}, further)
        self._saved.put(run_name(order), order.round, state)
        self._change = None

    def _decay(self, rounds: int) -> None:
        """Let the residual decay. One gradient that was not finite must not spoil all later answers."""
        values = self.residual.flat
        if rounds <= _REMEMBERED and math.isfinite(values.sum()):
            values.mul_(_DECAY**rounds)
        else:
            values.zero_()

    def _load(self, order: Order) -> None:
        if self._saved is None:
            return
        run = run_name(order)
        shapes = {name: tuple(each.shape) for name, each in self.optimizer.tensors().items()} if self._trains else None
        # the newest state before this round; if the run went back further than that, the oldest one after it
        for number in sorted(self._saved.rounds(run), key=lambda each: (each >= order.round, abs(order.round - each))):
            try:
                found = self._saved.get(run, number, self.residual.schema, shapes)
                if number >= order.round and _answers(found) == 1:
                    return  # the run begins again, with an empty state
                if self._trains:
                    self.optimizer.load(found.optimizer, int(str(found.state["steps"])))
            except RunDirectoryError as error:
                _LOGGER.warning("%s; going on without it", error)
                continue
            for name, view in self.residual.views.items():
                view.copy_(found.model[name])
            self._round, self._answers = number, _answers(found)
            return

    def _undo_unused(self, order: Order) -> None:
        """If the answer before the last one was not used, take back the change that it made to the residual."""
        if self._saved is None:
            return
        run, schema = run_name(order), self.residual.schema
        *before, answered, _ = [0, 0, *(number for number in self._saved.rounds(run) if number < order.round)]
        if answered == self._undone or not self._saved.is_unused(run, answered):
            return
        try:
            after = self._saved.get(run, answered, schema, None)
            if before[-1] or _answers(after) != 1:
                start = self._saved.get(run, before[-1], schema, None)
            else:  # before the first answer, the residual was 0
                start = Checkpoint(FlatState(schema).views, {}, {})
        except RunDirectoryError as error:
            _LOGGER.warning("%s; values left for the unused answer of round %d are lost", error, answered)
            return
        if _answers(start) + 1 < _answers(after) or _answers(after) + 1 < self._answers:
            return  # states that are written by time have gaps, and their difference is that of many answers
        change = FlatState(schema)
        for name, view in change.views.items():
            torch.sub(start.model[name], after.model[name], out=view)
            if _UNDONE in after.further:
                view.add_(after.further[_UNDONE][name])
        self.residual.flat.add_(change.flat.to(self._device))
        self._undone, self._change = answered, change


def _answers(saved: Checkpoint) -> int:
    """Return the number of answers in the run that a saved state follows."""
    return int(str(saved.state.get("answers", 0)))
