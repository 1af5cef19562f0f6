"""Keep the weights with the lowest validation loss for the export, and tell when to stop early. Blocking.

The weights are in the host's memory, and every checkpoint has a copy of them. So they cost no write of their own, and
after a crash they are those that the run had at its checkpoint.
"""

import math
from collections.abc import Mapping, Sequence

import numpy as np
import torch
from msgspec.structs import replace
from torch import Tensor

from fedgpt2.batch import Batch
from fedgpt2.event_loop import Stop
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.loss import part_sizes
from fedgpt2.protocol.digests import blob_digest
from fedgpt2.run.checkpoint_state import Best
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.system.storage.pinned import host_buffer
from fedgpt2.training.weights.versions import WeightVersions
from fedgpt2.validator.plan.schedule import Position
from fedgpt2.validator.step.evaluation import Evaluation, diverged

_STANDARD_ERRORS = 2.0


def noise(first: Sequence[float], second: Sequence[float], sizes: Sequence[float]) -> float:
    """Return two standard errors of the difference of two losses, in nats per token; infinity for a single part.

    Both models are measured on the same parts of the validation set, so the difficulty of a part cancels (Miller,
    "Adding Error Bars to Evals", 2024, https://arxiv.org/abs/2411.00640, on paired differences).

    `first`, `second`: the term of each part in the two losses. `sizes`: the targets of each part.
    """
    n_parts = len(sizes)
    if n_parts < 2:
        return math.inf
    differences = np.subtract(second, first)
    residuals = differences - differences.sum() * np.divide(sizes, sum(sizes))
    return _STANDARD_ERRORS * math.sqrt(n_parts / (n_parts - 1) * float(residuals @ residuals))


_AVERAGED_FROM = 32  # steps; before, the average only lags behind the weights, and is not worth an evaluation
_LONGER = 1.5  # a long run improves slowly, and by chance not at all for some evaluations
_PLATEAU = 4.0  # without such a limit, a model that neither improves nor overfits would train for ever


def has_stalled(best: Best | None, patience: int) -> bool:
    """Whether the held-out loss has not fallen in `patience` evaluations, nor in the last third of the tokens.

    While it stays within the noise of the lowest one, that must hold for the last three quarters of the tokens.
    """
    if best is None or best.later < patience:
        return False
    return best.later_tokens >= (_PLATEAU if best.is_tie else _LONGER) * best.tokens


def contest(best: Best | None, now: Best, sizes: Sequence[float]) -> Best:
    """Return the state after the evaluation `now`; `sizes`: the targets of its parts, or their shares."""
    if best is None or now.loss < best.loss:
        return now
    is_tie = now.loss - best.loss <= noise(best.parts, now.parts, sizes)
    best = replace(best, later=best.later + 1, later_tokens=now.tokens, is_tie=is_tie, last_averaged=now.averaged)
    if not best.round and (best.trained_loss is None or now.loss < best.trained_loss):
        # A loss that has risen at first, and is falling again, has not stalled.
        return replace(best, tokens=now.tokens, later=0, trained_loss=now.loss)
    return best


class BestWeights:
    """The best of all evaluated weights: those that miners received, and their `average` if the run has one."""

    def __init__(self, versions: WeightVersions, average: FlatState | None, evaluation: Evaluation) -> None:
        weights = versions.weights
        self.weights = FlatState(weights.schema, host_buffer(weights.flat.nbytes, weights.device).view(torch.float32))
        self.state: Best | None = None  # None before the first evaluation
        self._versions = versions
        self._average = average
        self._evaluation = evaluation

    @property
    def evaluated_tokens(self) -> int:
        """The tokens that were trained by the last evaluation."""
        return max(self.state.tokens, self.state.later_tokens) if self.state else 0

    @property
    def prefers_average(self) -> bool:
        """Whether the average was better than the miners' weights in the last evaluation."""
        state = self.state
        if not (state and self._average):
            return False
        return state.last_averaged if state.later_tokens else state.averaged

    @property
    def result(self) -> FlatState:
        """The weights of an export: the best ones, or the present ones if the last evaluation was a tie."""
        if self.state and self.state.is_tie:
            return self._present(averaged=self.state.last_averaged)
        return self.weights

    @one_at_a_time()
    def begin(self, batch: Batch, stop: Stop | None = None) -> float:
        """Take the weights before the first step as the best so far, and return their loss. Raises as `compare`."""
        self.state = self._measure(Position(0, 0), batch, stop, averaged=False)
        self.weights.copy_(self._present(averaged=False))
        return self.state.loss

    @one_at_a_time()
    def compare(self, at: Position, batch: Batch, steps: int = 0, stop: Stop | None = None) -> tuple[float, Best]:
        """Measure the miners' weights on the validation `batch`; return their loss, and the state for `keep`.

        `steps`: those of the optimizer so far, if they are more than the rounds.
        Raises Stopped soon after `stop` is set, and SetupError if the loss is not finite: training has then diverged.
        """
        latest = self._measure(at, batch, stop, averaged=False)
        now = latest
        if self._average and max(at.round, steps) >= _AVERAGED_FROM:
            now = min(latest, self._measure(at, batch, stop, averaged=True), key=lambda each: each.loss)
        return latest.loss, self._contest(now, batch, stop)

    @one_at_a_time()
    def compare_average(self, at: Position, batch: Batch, stop: Stop | None = None) -> tuple[float, Best]:
        """Like `compare`, but measure only the average, in half the time. The loss that it returns is the average's."""
        now = self._measure(at, batch, stop, averaged=True)
        return now.loss, self._contest(now, batch, stop)

    def _measure(self, at: Position, batch: Batch, stop: Stop | None, *, averaged: bool) -> Best:
        precision = self._evaluation.precision_of_losses(batch)  # losses in two precisions cannot be compared either
        digest = blob_digest(batch.tobytes(), b"" if precision == "fp32" else precision.encode())
        parts = self._evaluation.parts_of(self._present(averaged=averaged), batch, stop)
        loss = sum(parts)
        if not math.isfinite(loss):
            raise diverged(f"the loss is {loss}")
        return Best(round=at.round, tokens=at.after, loss=loss, windows=digest, parts=parts, averaged=averaged)

    def _contest(self, now: Best, batch: Batch, stop: Stop | None) -> Best:
        best = self.state
        # the run may go on with other settings, or with a new version
        if best and (best.windows != now.windows or not best.parts):
            parts = self._evaluation.parts_of(self._evaluation.scratch.copy_(self.weights), batch, stop)
            best = replace(best, loss=sum(parts), parts=parts, windows=now.windows)
        return contest(best, now, part_sizes(batch))

    @one_at_a_time()
    def keep(self, state: Best) -> None:
        """Take the result of `compare`, before the next step."""
        if not (state.later or state.later_tokens):
            self.weights.copy_(self._present(averaged=state.averaged))
        self.state = state

    def end_tie(self) -> None:
        """Note that the weights which have tied with the best ones are gone, so that the export takes the best."""
        if self.state:
            self.state = replace(self.state, is_tie=False)

    def forget(self) -> None:
        """Drop the best weights, because no later loss can be compared with theirs."""
        self.state = None

    def _present(self, *, averaged: bool) -> FlatState:
        return self._average if self._average and averaged else self._versions.on_device()

    def restore(self, state: Best, tensors: Mapping[str, Tensor]) -> None:
        """Load what a checkpoint has."""
        for name, view in self.weights.views.items():
            view.copy_(tensors[name])
        self.state = state
