"""One gradient a round: miners send the mean gradient of their text, and the validator's optimizer takes the step."""

from fedgpt2.config.default_rows import RunConfig
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.interface import Algorithm, Work


class OneGradient(Algorithm):
    """Synchronous data-parallel training: each miner sends the mean gradient of its sequences."""

    name = "one gradient"
    strategy = STRATEGY
    is_gradient = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Return True: any round that asks for no other algorithm has this one."""
        return True

    def fits_order(self, order: Order) -> bool:
        """Return True: any order that asks for no other algorithm has this one."""
        return True

    def compute(self, order: Order, work: Work) -> float:
        """Write the mean gradient over all targets of `order` to `work.out`, and return their mean loss."""
        return work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
