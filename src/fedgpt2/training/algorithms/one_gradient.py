"""One gradient a round: miners send the mean gradient of their text, and the validator's optimizer takes the step."""

from fedgpt2.config.table import RunConfig
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Way, Work

__all__ = ["OneGradient"]

_PARTS = 8  # of the work ahead
_MICRO_BATCH = 8  # windows; larger parts are multiples of this default


class OneGradient(Way):
    """The default, which fits every run and order. See `Way` for the methods."""

    name = "one gradient"
    strategy = STRATEGY
    is_gradient = True
    stateless = True

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Always."""
        return True

    def fits_order(self, order: Order) -> bool:
        """Always."""
        return True

    def compute(self, order: Order, work: Work) -> float:
        """Compute the mean gradient over the targets of all windows."""
        loss = work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
        if work.early.total is not None and work.early.weight:
            weight = work.early.weight + work.windows.weight
            work.out.flat.mul_(work.windows.weight / weight).add_(work.early.total.flat, alpha=1 / weight)
        return loss

    def most_ahead(self, order: Order) -> int:
        """Leave one window for the order's own weights."""
        return order.n_windows - 1

    def part_ends(self, order: Order) -> list[int]:
        """Divide the windows into about eight parts."""
        size = max(1, order.n_windows // _PARTS)
        if size > _MICRO_BATCH:
            size -= size % _MICRO_BATCH
        return [*range(size, order.n_windows, size), order.n_windows]

    def compute_ahead(self, order: Order, work: Work) -> float:
        """Add the gradients of the windows to `work.early`."""
        loss = work.strategy(work.model, work.windows, out=work.out, stop=work.stop).loss
        work.early.total = work.early.total or work.out.empty_like()
        work.early.total.flat.add_(work.out.flat, alpha=work.windows.weight)
        work.early.weight += work.windows.weight
        return loss
