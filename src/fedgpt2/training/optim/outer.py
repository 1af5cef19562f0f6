"""The validator's optimizer in streaming rounds: Nesterov's momentum on the fragment that the miners have sent.

See Douillard et al., "Streaming DiLoCo with overlapping communication", 2025, https://arxiv.org/abs/2501.18512,
algorithm 2. With v the velocity, g the aggregated change and mu the momentum: v <- mu v + g, w <- w - lr (g + mu v).
The rate is the planned one, times the share that the loss gate allows.
"""

import math

from fedgpt2.errors import Culprit, Reason, Refused
from fedgpt2.model.state import FlatState
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.training.codec.fragments import add_blocks, blocks_of

__all__ = ["OuterStep"]


class OuterStep:
    """One step of the outer optimizer, which can be tried with several rates before it is taken."""

    def __init__(
        self, change: FlatState, velocity: FlatState | None, fragment: Fragment, momentum: float, rate: float
    ) -> None:
        """Compute the direction. `velocity`: None before the first step. Raises Refused(non_finite)."""
        self.norm = change.norm()
        if not math.isfinite(self.norm):
            raise Refused(Reason.NON_FINITE, "the change is not finite", Culprit.VALIDATOR)
        self._fragment = fragment
        self._velocity = velocity or change.empty_like()
        mean, before = blocks_of(change.flat, fragment), blocks_of(self._velocity.flat, fragment)
        self._acceleration = mean.add(before, alpha=momentum - 1.0)
        self._direction = mean.add_(before.add_(self._acceleration), alpha=momentum).mul_(rate)

    def apply(self, lr: float, weights: FlatState) -> None:
        """Change `weights`; nothing else changes."""
        add_blocks(weights.flat, self._fragment, self._direction, -lr)

    def take(self, lr: float, weights: FlatState) -> FlatState:
        """Change `weights`, and return the velocity after the step; the earlier one is overwritten."""
        self.apply(lr, weights)
        add_blocks(self._velocity.flat, self._fragment, self._acceleration)
        return self._velocity
