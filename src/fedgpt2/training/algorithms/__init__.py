"""The ways of training: what an order asks a miner to compute, and what the validator does with the answers.

`base.Way` is the interface that planner, order, miner and step ask. A new way is one file and one line below.
"""

from fedgpt2.config.table import RunConfig
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.registry import Registry
from fedgpt2.training.algorithms.base import Way
from fedgpt2.training.algorithms.local_steps import LocalTraining
from fedgpt2.training.algorithms.one_gradient import ComputingAhead, OneGradient
from fedgpt2.training.algorithms.streaming import Streaming

__all__ = ["WAYS", "all_ways", "way_of", "way_of_order", "way_of_strategy"]

WAYS: Registry[Way] = Registry("way of training")
"""Of the ways that fit a run, a round or an order, the one that was registered last is used."""
WAYS.register("one_gradient", OneGradient())
WAYS.register("computing_ahead", ComputingAhead())
WAYS.register("local_steps", LocalTraining())
WAYS.register("streaming", Streaming())


def all_ways() -> list[Way]:
    """Return the registered ways, the default first."""
    return [WAYS[name] for name in WAYS.names]


def way_of(config: RunConfig, plan: PlanRecord | None = None) -> Way:
    """Return the way of the round with this `plan`; without a plan, the way that the run is set up for."""
    return next(way for way in reversed(all_ways()) if way.fits(config, plan))


def way_of_strategy(strategy: str) -> Way:
    """Return the first way whose orders state this known `strategy`."""
    return next(way for way in all_ways() if way.strategy == strategy)


def way_of_order(order: Order) -> Way:
    """Return the way in which `order` is computed. A miner must still check that `order.strategy` is the way's."""
    return next(way for way in reversed(all_ways()) if way.fits_order(order))
