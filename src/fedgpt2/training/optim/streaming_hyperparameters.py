"""The outer and the inner step of Streaming DiLoCo, from the group and the number of exchanges that are left.

An *exchange* is one pass over the fragments. studies/streaming.md has the measurements behind the laws.
"""

import math
from collections.abc import Callable, Sequence

from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.registry import Registry

_MAX_MOMENTUM = 0.75  # sixteen miners learnt less with more
_SMALL_ORDER = 0.25  # of the mean order
_TAPER = 4.0  # the outer momentum's memory is at most the exchanges that are left, divided by this


def outer_momentum(orders: Sequence[int], exchanges_left: float) -> float:
    """Return a round's outer momentum: it grows with the number of miners, and falls to 0 towards the end of the run.

    `orders`: the sizes of the miners' orders, in any unit.
    `exchanges_left`: the passes over all fragments after this round; infinite if the run has no set length.
    """
    # The mean of n noisy changes is about sqrt(n) times shorter than each of them. This momentum, with the rate that
    # follows from it (`StreamRecord.outer_rate`), lengthens it by about that factor. So the miners' learning rate need
    # not depend on their number.
    by_group = 1 - math.pow(equal_miners(orders), -2 / 3)
    # Momentum spreads a change over later exchanges, so what it holds at the end would be lost.
    by_end = 1 - _TAPER / (exchanges_left + _TAPER)
    return round(min(by_group, by_end, _MAX_MOMENTUM), 3)


def is_moderate(stream: StreamRecord, n_miners: int) -> bool:
    """Whether a round's outer momentum is at most that for `n_miners` equal miners in a run without an end.

    Validators that replay the leader's rounds report a round with a larger one.
    """
    return stream.momentum <= outer_momentum([1] * n_miners, math.inf)


def weight_decay_factor(stream: StreamRecord) -> float:
    """Return the factor by which the miners' weight decay in a streaming round differs from one machine's."""
    # The outer step also lengthens the decay, which the mean has not shortened. Noisier steps need some of that.
    lengthening = stream.outer_rate / (1 - stream.momentum)
    return 1 / math.sqrt(lengthening)


def level_decay(done: float, optimizer: str) -> float:
    """Return the learning rate on a scale from 0 (the schedule's floor) to 1 (its peak): level, then a falling line.

    Streaming miners always follow this shape.
    `done`: the share of the decay phase that has passed, 0 to 1.
    `optimizer`: the name of the optimizer that takes the steps.
    """
    # Muon's largest steps would drive miners apart, so its rates only add up to those of a cosine.
    plateau = 1.0 if optimizer == "adamw" else 2 / 3
    return plateau * min(1.0, 2 * (1 - done))


def _cosine(done: float, _optimizer: str) -> float:
    return 0.5 * (1 + math.cos(math.pi * done))


DECAYS: Registry[Callable[[float, str], float]] = Registry("decay")
"""The shapes of the learning rate outside streaming rounds, with the arguments and the result of `level_decay`."""
DECAYS.register("level", level_decay)
DECAYS.register("cosine", _cosine)


def rate_factor(order: int, orders: Sequence[int]) -> float:
    """Return the factor on the learning rate of a miner whose `order` is one of a round's `orders`.

    It is 1, unless the order is less than a quarter of the mean. Steps on so little are mostly noise, and would raise
    the miner's own loss. Its rate then falls with the square root of its batch size.

    >>> rate_factor(100, [100, 100, 400]), rate_factor(10, [10, 150, 320])
    (1.0, 0.5)
    """
    return min(1.0, math.sqrt(order * len(orders) / (_SMALL_ORDER * sum(orders))))


def equal_miners(orders: Sequence[int] | Sequence[float]) -> float:
    """Return the number of equal miners whose mean is as noisy as that of these orders (Kish's effective size)."""
    return max(1.0, sum(orders) ** 2 / sum(each * each for each in orders))
