"""Computing ahead: one gradient a round, whose first windows are computed at the weights of the round before.

An order names the first windows of the next one (`Order.ahead`). The miner computes them while its answer goes up and
the update comes down (`miner.core`), so it never waits. The validator lacks the weights of these windows, so its audits
are inexact, and may underpay an honest miner.
"""

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.table import RunConfig
from fedgpt2.errors import UsageError
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.training.algorithms.base import Instructions, Overlap
from fedgpt2.training.algorithms.one_gradient import OneGradient

__all__ = ["COMPUTING_AHEAD", "ComputingAhead"]

# Most of an order that is computed ahead. Muon tolerates gradients that are a round late, and other optimizers do less
# so. The large steps of a small model's whitened embedding oscillate with them.
_MAX_AHEAD = {"muon": 0.9, "muon_whitened": 0.0}
_MAX_AHEAD_OTHERWISE = 0.5


class ComputingAhead(OneGradient):
    """One gradient a round, a part of which the miner computes at the last weights while transfers go on."""

    name = "computing ahead"
    flag = "--round.ahead"
    stateless = False

    def fits(self, config: RunConfig, plan: PlanRecord | None) -> bool:
        """Whether `plan` lets a miner compute ahead; without a plan, whether the settings allow that."""
        if plan is None:
            return bool(config.round.ahead) or config.codec.planned
        return bool(plan.transfers and plan.transfers.ahead)

    def fits_order(self, order: Order) -> bool:
        """Whether `order` names sequences of the next round."""
        return "ahead" in (order.ext or {})

    def check(self, config: RunConfig, *, raw_answers: bool) -> None:
        """Raise UsageError for `--round.ahead` unless miners get updates of the weights and send lossy answers.

        Complete weights and raw answers travel in the very buffers in which the miner would compute.
        """
        if config.round.ahead and (not config.codec.sends_updates or raw_answers):
            raise UsageError(f"{self.flag} needs updates and lossy gradients, as with --codec.profile lan")

    def overlap(self, config: RunConfig) -> Overlap:
        """Return the share of an order to compute ahead: `--round.ahead`, or up to what the optimizer tolerates."""
        typed = config.round.ahead
        return Overlap(least=typed, most=typed or _MAX_AHEAD.get(config.optimizer.name, _MAX_AHEAD_OTHERWISE))

    def instructions(self, config: RunConfig, plan: PlanRecord, rate: float) -> Instructions:
        """Return instructions that name as many tokens of the next round as `plan` allows each miner."""
        return Instructions(self.strategy, next_tokens=plan.transfers.ahead if plan.transfers else {})

    def order_settings(self, config: ValidatorConfig) -> list[object]:
        """Return `--round.ahead` if it is set: a change of it changes the orders."""
        return [config.round.ahead] if config.round.ahead else []

    def buffers(self, *, sparse: bool) -> int:
        """Return a miner's further copies of the model: the sum of early gradients, and a residual if `sparse`."""
        return super().buffers(sparse=sparse) + 1

    def following(self, order: Order) -> Order | None:
        """Return an order for the next round's sequences that `order` announces; None if it announces none."""
        return order.ahead


COMPUTING_AHEAD = ComputingAhead()
