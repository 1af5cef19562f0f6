"""Keep the weights with the lowest held-out loss, and tell when that loss has stopped falling. Blocking.

The weights are in the host's memory, and every checkpoint has a copy of them. So they cost no write of their own, and
after a crash they are those that the run had at its checkpoint.
"""

from collections.abc import Mapping

import torch
from msgspec.structs import replace
from torch import Tensor

from fedgpt2.batch import BatchLike
from fedgpt2.model.state import FlatState
from fedgpt2.plan.schedule import Position
from fedgpt2.protocol.tensors import blob_digest
from fedgpt2.state.versions import WeightVersions
from fedgpt2.storage.mps import one_at_a_time
from fedgpt2.storage.pinned import host_buffer
from fedgpt2.validator.step.checkpoint_state import Best
from fedgpt2.validator.step.evaluation import Evaluation

__all__ = ["BestWeights", "has_stalled"]

_AVERAGED_FROM = 32  # steps; before, the average only lags behind the weights, and is not worth an evaluation
_LONGER = 1.5  # a long run improves slowly, and by chance not at all for some evaluations


def has_stalled(best: Best | None, patience: int) -> bool:
    """Whether the held-out loss has not fallen in `patience` evaluations, nor in the last third of the tokens."""
    return best is not None and best.later >= patience and best.later_tokens >= _LONGER * best.tokens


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

    @one_at_a_time()
    def compare(self, at: Position, windows: BatchLike, loss: float, steps: int = 0) -> Best:
        """Return the state after an evaluation, in which the miners' weights had `loss`; `keep` makes it the state.

        `steps`: those of the optimizer so far, if they are more than the rounds.
        """
        precision = self._evaluation.loss_precision  # losses in two precisions cannot be compared either
        digest = blob_digest(windows.tobytes(), b"" if precision == "fp32" else precision.encode())
        now = Best(round=at.round, tokens=at.after, loss=loss, windows=digest)
        if self._average and max(at.round, steps) >= _AVERAGED_FROM:
            averaged = self._evaluation.loss_of(self._average, windows)
            now = replace(now, loss=averaged, averaged=True) if averaged < loss else now
        if (best := self.state) is None:
            return now
        if best.windows != digest:  # a finished run that goes on has a new evaluation key
            again = self._evaluation.loss_of(self._evaluation.scratch.copy_(self.weights), windows)
            best = replace(best, loss=again, windows=digest)
        return now if now.loss < best.loss else replace(best, later=best.later + 1, later_tokens=at.after)

    @one_at_a_time()
    def keep(self, state: Best) -> None:
        """Take the result of `compare`, before the next step."""
        if not state.later:
            self.weights.copy_(self._average if self._average and state.averaged else self._versions.on_device())
        self.state = state

    def restore(self, state: Best, tensors: Mapping[str, Tensor]) -> None:
        """Load what a checkpoint has."""
        for name, view in self.weights.views.items():
            view.copy_(tensors[name])
        self.state = state
