"""One gradient a round: miners send the mean gradient of their text, and the validator's optimizer takes the step.

Computing ahead: one gradient a round, whose first windows are computed at the weights of the round before.

An order names the first windows of the next one (`Order.ahead`). The miner computes them while its answer goes up and
the update comes down (`miner.core`), so it never waits.
"""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.table import RunConfig
from fedgpt2.errors import UsageError
from fedgpt2.protocol.messages import STRATEGY, Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Instructions, Overlap, Way, Work

__all__ = ["ComputingAhead", "OneGradient"]

_PARTS = 8  # of the work ahead
_MICRO_BATCH = 8  # windows; larger parts are multiples of this default

# Most of an order that is computed ahead. Muon tolerates gradients that are a round late, and other optimizers do less
# so. The large steps of a small model's whitened embedding oscillate with them (studies/many-miners.md).
_MOST = {"muon": 0.9, "muon_whitened": 0.0}
_MOST_OTHERWISE = 0.5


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


class ComputingAhead(OneGradient):
    """See `Way` for the methods."""

    name = "computing ahead"
    flag = "--round.ahead"
    stateless = False

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """If it is asked for, or if the planner chooses the codecs; then the plan decides in each round."""
        if plan is None:
            return bool(config.round.ahead) or config.codec.planned
        return bool(plan.transfers and plan.transfers.ahead)

    def fits_order(self, order: Order) -> bool:
        """If it names windows of the next round."""
        return "ahead" in (order.ext or {})

    def check(self, config: RunConfig, *, raw_answers: bool) -> None:
        """Refuse `--round.ahead` if transfers use the buffers of the miner's weights or gradient."""
        if config.round.ahead and (not config.codec.sends_updates or raw_answers):
            raise UsageError(f"{self.flag} needs updates and lossy gradients, as with --codec.profile lan")

    def overlap(self, config: RunConfig) -> Overlap:
        """Return the share of `--round.ahead`; without one, up to as much as the optimizer tolerates."""
        typed = config.round.ahead
        return Overlap(least=typed, most=typed or _MOST.get(config.optimizer.name, _MOST_OTHERWISE))

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Name as many tokens of the next round as the plan allows each miner."""
        return Instructions(self.strategy, next_tokens=plan.transfers.ahead if plan.transfers else {})

    def order_settings(self, config: ValidatorConfig) -> list[object]:
        """Return the share, if it is given."""
        return [config.round.ahead] if config.round.ahead else []

    def buffers(self, *, sparse: bool) -> int:
        """Add one for the sum of the gradients that are computed ahead."""
        return super().buffers(sparse=sparse) + 1

    def following(self, order: Order) -> Order | None:
        """Return the first windows of the next round. Raises ProtocolError if they are malformed."""
        return order.ahead
