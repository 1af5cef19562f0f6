"""The training algorithms: what an order asks a miner to compute, and what the validator does with the answers.

`base.Algorithm` is their interface. A new algorithm is one file and one line below.
"""

from fedgpt2.config.table import RunConfig
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.registry import Registry
from fedgpt2.training.algorithms.base import Algorithm
from fedgpt2.training.algorithms.local_steps import LocalTraining
from fedgpt2.training.algorithms.one_gradient import ComputingAhead, OneGradient
from fedgpt2.training.algorithms.streaming import Streaming

__all__ = ["ALGORITHMS", "algorithm_of", "algorithm_of_order", "algorithm_of_strategy", "all_algorithms"]

ALGORITHMS: Registry[Algorithm] = Registry("algorithm")
"""Of the algorithms that fit a run, a round or an order, the one that was registered last is used."""
ALGORITHMS.register("one_gradient", OneGradient())
ALGORITHMS.register("computing_ahead", ComputingAhead())
ALGORITHMS.register("local_steps", LocalTraining())
ALGORITHMS.register("streaming", Streaming())


def all_algorithms() -> list[Algorithm]:
    """Return the registered algorithms, the default first."""
    return [ALGORITHMS[name] for name in ALGORITHMS.names]


def algorithm_of(config: RunConfig, plan: PlanRecord | None = None) -> Algorithm:
    """Return the algorithm of the round with this `plan`; without a plan, the one that the run is set up for."""
    return next(algorithm for algorithm in reversed(all_algorithms()) if algorithm.fits(config, plan))


def algorithm_of_strategy(strategy: str) -> Algorithm:
    """Return the first algorithm whose orders have this value of `Order.strategy`, which must be a known one."""
    return next(algorithm for algorithm in all_algorithms() if algorithm.strategy == strategy)


def algorithm_of_order(order: Order) -> Algorithm:
    """Return the algorithm that computes `order`. A miner must still compare their values of `strategy`."""
    return next(algorithm for algorithm in reversed(all_algorithms()) if algorithm.fits_order(order))
