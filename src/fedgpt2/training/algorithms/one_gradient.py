"""One gradient a round: miners send the mean gradient of their text, and the validator's optimizer takes the step.

A miner may have computed the first sequences of its order early, if the order before has named them (`Order.ahead`).
"""

from fedgpt2.config.table import RunConfig
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Algorithm, Work

__all__ = ["OneGradient"]

_PARTS = 8  # of the work ahead
_MICRO_BATCH = 8  # windows; larger parts are multiples of this default


class OneGradient(Algorithm):
    """Synchronous data-parallel training: each miner sends the mean gradient of its sequences."""

    name = "one gradient"
    strategy = STRATEGY
    is_gradient = True
    stateless = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Return True: any round that asks for no other algorithm has this one."""
        return True

    def fits_order(self, order: Order) -> bool:
        """Return True: any order that asks for no other algorithm has this one."""
        return True

    def compute(self, order: Order, work: Work) -> float:
        """Write the mean gradient over all targets of `order` to `work.out`; return the loss of `work.windows`."""
        loss = work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
        if work.early.total is not None and work.early.weight:
            weight = work.early.weight + work.windows.weight
            work.out.flat.mul_(work.windows.weight / weight).add_(work.early.total.flat, alpha=1 / weight)
        return loss

    def most_ahead(self, order: Order) -> int:
        """Return how many sequences may be computed before `order` arrives: all but one."""
        return order.n_windows - 1

    def part_ends(self, order: Order) -> list[int]:
        """Return the sequence counts at which work ahead can stop, which divide `order` into about eight parts."""
        size = max(1, order.n_windows // _PARTS)
        if size > _MICRO_BATCH:
            size -= size % _MICRO_BATCH
        return [*range(size, order.n_windows, size), order.n_windows]

    def compute_ahead(self, order: Order, work: Work) -> float:
        """Add the gradient of `work.windows` to the sum in `work.early`, and return their mean loss."""
        loss = work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
        work.early.total = work.early.total or work.out.empty_like()
        work.early.total.flat.add_(work.out.flat, alpha=work.windows.weight)
        work.early.weight += work.windows.weight
        return loss
