"""The training algorithms: what an order asks a miner to compute, and what the validator does with the answers.

The planner chooses between gradients and streaming. Any other algorithm is one file and one entry in `ALGORITHMS`, and
a setting asks for it.

    interface         `Algorithm`, with its half for the miner and its half for the validator
    one_gradient      each miner sends one gradient a round
    streaming         Streaming DiLoCo: miners take local steps, and send one fragment a round
    inner_optimizer   the settings of the optimizer for those steps, as an order states them
    optimizer_steps   the plain training loop, of `train` and of local steps
"""

from fedgpt2.config.default_rows import RunConfig
from fedgpt2.errors import Reason, Refused
from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.round_record import PlanRecord
from fedgpt2.registry import Registry
from fedgpt2.training.algorithms.interface import Algorithm
from fedgpt2.training.algorithms.one_gradient import OneGradient
from fedgpt2.training.algorithms.streaming import Streaming

__all__ = [
    "ALGORITHMS",
    "algorithm_of",
    "algorithm_of_order",
    "algorithm_of_strategy",
    "all_algorithms",
    "check_algorithm",
]

ALGORITHMS: Registry[Algorithm] = Registry("algorithm")
ALGORITHMS.register("one_gradient", OneGradient())  # the default
ALGORITHMS.register("streaming", Streaming())


def all_algorithms() -> list[Algorithm]:
    """Return the registered algorithms, the default first."""
    return [ALGORITHMS[name] for name in ALGORITHMS.names]


def algorithm_of(config: RunConfig, plan: PlanRecord | None = None) -> Algorithm:
    """Return the algorithm of the round with this `plan`; without a plan, the one that the run is set up for."""
    return next(algorithm for algorithm in _default_last() if algorithm.fits(config, plan))


def algorithm_of_strategy(strategy: str) -> Algorithm:
    """Return the algorithm whose orders have this value of `Order.strategy`, which must be a known one."""
    return next(algorithm for algorithm in all_algorithms() if algorithm.strategy == strategy)


def algorithm_of_order(order: Order) -> Algorithm:
    """Return the algorithm whose instructions `order` holds; an order without any asks for a gradient.

    `check_algorithm` makes sure that it holds those of only one, and that this is the one which its `strategy` names.
    """
    return next(algorithm for algorithm in _default_last() if algorithm.fits_order(order))


def check_algorithm(order: Order) -> None:
    """Raise PeerError unless `order` names a known algorithm, and has well-formed instructions for only that one."""
    default, *others = all_algorithms()
    instructed = [each.strategy for each in others if each.fits_order(order)] or [default.strategy]
    if instructed != [order.strategy]:
        supported = ", ".join(each.strategy for each in all_algorithms())
        raise Refused(Reason.UNSUPPORTED_STRATEGY, f"{order.strategy[:60]!r}; supported: {supported}")
    algorithm_of_order(order).check_order(order)


def _default_last() -> list[Algorithm]:
    """Return the algorithms in the order in which they are asked; the default fits every round and every order."""
    default, *others = all_algorithms()
    return [*others, default]
