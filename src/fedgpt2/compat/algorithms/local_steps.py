"""Local steps: a miner takes several optimizer steps on its text, and sends the change of the weights.

The change has the sign of a gradient: weights before minus weights after. The validator subtracts the aggregate of the
changes. See Stich, "Local SGD Converges Fast and Communicates Little", 2019, https://arxiv.org/abs/1805.09767, and
Douillard et al., "DiLoCo", 2023, https://arxiv.org/abs/2311.08105, algorithm 1, lines 4 to 9.
"""

import math
from dataclasses import astuple

from fedgpt2.batch import mean_over_targets
from fedgpt2.config import Optimizer, ValidatorConfig
from fedgpt2.config.table import RunConfig
from fedgpt2.config.training import PLANNED
from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.protocol.messages import LOCAL_STEPS, LocalSteps, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Algorithm, Instructions, Work
from fedgpt2.training.algorithms.miner_settings import BUILT_IN, changed_settings, stated_optimizer
from fedgpt2.training.algorithms.steps import take_steps

__all__ = ["LOCAL_TRAINING", "LocalTraining", "train"]

_MIN_RATE = 1e-12  # in place of 0, because an order must state a learning rate above 0
_BUFFERS = 7  # a copy of the weights, the residual, and the optimizer's state


class LocalTraining(Algorithm):
    """Local SGD: miners take a fixed number of steps, then wait while their whole changes are averaged."""

    name = "local steps"
    flag = "--optimizer.local_steps"
    strategy = LOCAL_STEPS
    is_gradient = False
    takes_steps = True
    keeps_optimizer = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Whether `--optimizer.local_steps` is set, which holds for all rounds of a run."""
        return bool(config.optimizer.local_steps)

    def fits_order(self, order: Order) -> bool:
        """Whether `order` states local steps and their learning rate."""
        return bool(order.local)

    def check(self, config: RunConfig, *, raw_answers: bool) -> None:
        """Raise UsageError if local steps are combined with planned codecs or with computing ahead."""
        if config.optimizer.local_steps and (config.codec.planned or config.round.ahead):
            what = "--round.ahead" if config.round.ahead else f"the codec {PLANNED}"
            raise UsageError(f"{what} is for gradients: leave it out, or {self.flag}")

    def steps(self, config: RunConfig) -> int:
        """Return the number of optimizer steps that each miner takes in a round."""
        return config.optimizer.local_steps

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Return instructions with the number of local steps, and the scheduled `rate` as their learning rate."""
        steps = LocalSteps(steps=self.steps(config), lr=max(rate, _MIN_RATE))
        return Instructions(self.strategy, steps, optimizer=self.miner_settings(config))

    def miner_settings(self, config: RunConfig) -> dict[str, object]:
        """Return the optimizer's settings that differ from the protocol's defaults.

        The result is empty if the run takes no local steps, or if its optimizer is not built in.
        """
        usable = self.fits(config, None) and config.optimizer.name in BUILT_IN
        return changed_settings(config.optimizer) if usable else {}

    def notice(self, config: RunConfig, plan: PlanRecord) -> str | None:
        """Return a warning if the run names a user's optimizer, because miners import no code for an order."""
        if not self.fits(config, plan) or config.optimizer.name in BUILT_IN:
            return None
        return (
            f"--optimizer.name {config.optimizer.name}: outside a simulation, miners take their local steps with the "
            f"default muon instead; choose one of {', '.join(BUILT_IN)}, or leave out {self.flag}"
        )

    def check_order(self, order: Order) -> None:
        """Raise ProtocolError if the optimizer's settings in `order` are malformed."""
        stated_optimizer(order)

    def miner_optimizer(self, order: Order) -> Optimizer | None:
        """Return the optimizer's settings that `order` states; None if it has none. Raises ProtocolError."""
        return stated_optimizer(order)

    def order_settings(self, config: ValidatorConfig) -> list[object]:
        """Return the settings on which the learning rate in the orders depends."""
        return [astuple(config.optimizer), config.rounds, config.tokens, config.model.init]

    def buffers(self, *, sparse: bool) -> int:
        """Return the copies of the model that a miner needs besides weights and answer, with any codec."""
        return _BUFFERS

    def compute(self, order: Order, work: Work) -> float:
        """Take the local steps of `order`, write the weights' change to `work.out`, and return the mean loss."""
        if not order.local:
            raise Refused(Reason.BAD_MESSAGE, "the order states no local steps")
        return train(order.local, work)

    def order_steps(self, order: Order) -> int:
        """Return the number of local steps that `order` states."""
        return order.local.steps if order.local else 1

    def server_optimizer(self, config: RunConfig) -> Optimizer:
        """Return the settings of plain SGD, with which the validator subtracts the aggregated change as it is."""
        return Optimizer("sgd", lr=1.0, momentum=0.0, clip=0.0, weight_decay=0.0)

    def server_rate(self, rate: float) -> float:
        """Return 1 as the validator's learning rate, because the miners have applied the scheduled `rate`."""
        return 1.0

    def optimizer_name(self, config: RunConfig) -> str:
        """Return a name for the optimizer's state that keeps a run with gradients from resuming this one."""
        return self.name


LOCAL_TRAINING = LocalTraining()


def train(plan: LocalSteps, work: Work) -> float:
    """Take `plan.steps` optimizer steps, each on an equal part of the windows, and form their pseudo-gradient.

    `work.out` gets it: the weights before the steps minus those after them.
    A copy of the model's weights, `work.optimizer.weights`, is trained. There is at most one step per window. Returns
    the mean loss over all steps. Raises the errors of `work.strategy`, Refused(unsupported_strategy) without an
    optimizer, and Refused(non_finite) if a gradient or the new weights are not finite.
    """
    model = work.model
    optimizer = work.optimizer
    out = work.out
    if optimizer is None:
        raise Refused(Reason.UNSUPPORTED_STRATEGY, "no optimizer for local steps")
    start = model.weights
    local = optimizer.weights.copy_(model.weights)
    gradient = out if out.device == start.device else start.empty_like()
    batches = [(part, plan.lr) for part in work.windows.split(min(plan.steps, len(work.windows)))]
    model.bind(local)
    try:
        steps = [
            *take_steps(model, batches, strategy=work.strategy, optimizer=optimizer, gradient=gradient, stop=work.stop)
        ]
    finally:
        model.bind(start)
    out.flat.copy_(gradient.flat.copy_(start.flat).sub_(local.flat))
    if not math.isfinite(out.flat.norm()):  # also infinite for values above 1e19
        raise Refused(Reason.NON_FINITE, f"the weights after {plan.steps} steps with learning rate {plan.lr:g}")
    return mean_over_targets((step.loss, step.targets) for step in steps)
