"""The validator's optimizer, which steps with a gradient or with DiLoCo's outer step. Miners never import it."""

import torch

from fedgpt2.config import Optimizer
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.training.optim.diloco import OuterStep
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer, divide
from fedgpt2.training.optim.optimizers import OPTIMIZERS


class ServerOptimizer(FlatOptimizer):
    """The optimizer of a run. It steps either with a gradient (`prepare`) or with a change (`prepare_outer`).

    The algorithm chooses between them. `preview` and `step` refer to the step that was prepared last. They must run
    the same code, because the loss gate tests the preview in place of the step.
    """

    velocity: FlatState | None = None  # the momentum of outer steps; a step with a gradient ends it
    outer_steps = 0  # of `steps`; they leave the rule's state alone
    _outer: OuterStep | None = None

    @property
    def rule_steps(self) -> int:
        """The steps that Adam's bias correction counts: unlike `steps`, without those of streaming rounds."""
        return self.steps - self.outer_steps

    def prepare(self, gradient: FlatState) -> None:
        """See `FlatOptimizer`."""
        self._outer = None
        super().prepare(gradient)

    def prepare_outer(self, change: FlatState, fragment: Fragment, momentum: float, rate: float) -> float:
        """Prepare an `OuterStep`, and return the norm of `change`. Raises Refused(non_finite)."""
        self._outer = None  # frees its memory for the new one
        self._outer = OuterStep(change, self.velocity, fragment, momentum, rate)
        return self._outer.norm

    @property
    def uses_rule(self) -> bool:
        """Whether the prepared step is one of the update rule, and so depends on `precision`."""
        return self._outer is None

    def preview(self, lr: float, out: FlatState) -> None:
        """See `FlatOptimizer`."""
        if self._outer:
            self._outer.apply(lr, out.copy_(self.weights))
        else:
            super().preview(lr, out)

    def step(self, lr: float) -> None:
        """See `FlatOptimizer`."""
        if self._outer:
            self.velocity = self._outer.take(lr, self.weights)
            self.steps += 1
            self.outer_steps += 1
            self._outer = None
        else:
            self.velocity = None
            super().step(lr)

    def update(self, gradient: FlatState, lr: float) -> None:
        """See `FlatOptimizer`."""
        self.velocity = None
        super().update(gradient, lr)

    def enqueue(self, gradient: FlatState, lr: float, loss: torch.Tensor) -> None:
        """See `FlatOptimizer`."""
        self.velocity = None
        super().enqueue(gradient, lr, loss)


def state_bytes(config: Optimizer, spec: ModelSpec) -> int:
    """Compute the size of the optimizer's state, without allocating it. Raises UsageError for an unknown optimizer."""
    rule = OPTIMIZERS.get(config.name, "--optimizer.name")(config)
    stacks = ((torch.empty(len(group.members), *group.shape, device="meta"), group.role) for group in divide(spec))
    return sum(tensor.nbytes for stack, role in stacks for tensor in rule.init(stack, role).values())
