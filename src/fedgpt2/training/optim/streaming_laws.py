"""The outer and the inner step of Streaming DiLoCo, from the group and the number of exchanges that are left.

An *exchange* is one pass over the fragments. studies/streaming.md has the measurements behind the laws.
"""

import math
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Protocol

from msgspec import UNSET, UnsetType

from fedgpt2.registry import Registry

if TYPE_CHECKING:  # `import fedgpt2` loads this module, and `--help` should not wait for the records
    from fedgpt2.protocol.round_record import StreamRecord

__all__ = ["DECAYS", "LAWS", "Laws", "equal_miners", "is_moderate", "rate_factor"]

_MAX_MOMENTUM = 0.75  # sixteen miners learnt less with more
_SMALL_ORDER = 0.25  # of the mean order
_TAPER = 4.0  # the outer momentum's memory is at most the exchanges that are left, divided by this


class Laws(Protocol):
    """The rules that set the outer step and adapt the inner optimizer to it; `--optimizer.outer_step` picks them."""

    def outer(
        self, orders: Sequence[int], exchanges_left: float, *, may_state_rate: bool
    ) -> tuple[float, float | UnsetType]:
        """Return a round's outer momentum and outer learning rate; UNSET if the rate follows from the momentum.

        `orders`: the sizes of the miners' orders, in any unit.
        `exchanges_left`: the passes over all fragments after this round; infinite if the run has no set length.
        `may_state_rate`: whether all following validators can read `StreamRecord.outer_lr`.
        """

    def inner(self, stream: "StreamRecord") -> tuple[float, float]:
        """Return the factors by which the miners' learning rate and weight decay differ from one machine's."""

    def decay(self, done: float, optimizer: str) -> float:
        """Return the miners' learning rate on a scale from 0 (the schedule's floor) to 1 (its peak).

        `done`: the share of the decay phase that has passed, 0 to 1.
        `optimizer`: the name of the inner optimizer.
        """


class _Tapered:
    """Laws whose outer momentum grows with the number of miners, and falls to 0 towards the end of the run.

    The miners' learning rate does not depend on their number.
    """

    def outer(
        self, orders: Sequence[int], exchanges_left: float, *, may_state_rate: bool
    ) -> tuple[float, float | UnsetType]:
        # The mean of n noisy changes is about sqrt(n) times shorter than each of them. This momentum, with the rate
        # that follows from it (`StreamRecord.outer_rate`), lengthens it by about that factor.
        by_group = 1 - math.pow(equal_miners(orders), -2 / 3)
        # Momentum spreads a change over later exchanges, so what it holds at the end would be lost.
        by_end = 1 - _TAPER / (exchanges_left + _TAPER)
        return round(min(by_group, by_end, _MAX_MOMENTUM), 3), UNSET

    def inner(self, stream: "StreamRecord") -> tuple[float, float]:
        # The outer step also lengthens the decay, which the mean has not shortened. Noisier steps need some of that.
        lengthening = stream.outer_rate / (1 - stream.momentum)
        return 1.0, 1 / math.sqrt(lengthening)

    def decay(self, done: float, optimizer: str) -> float:
        return _level(done, optimizer)


def _level(done: float, optimizer: str) -> float:
    # Muon's largest steps would drive miners apart, so its rates only add up to those of a cosine.
    plateau = 1.0 if optimizer == "adamw" else 2 / 3
    return plateau * min(1.0, 2 * (1 - done))


def _cosine(done: float, _optimizer: str) -> float:
    return 0.5 * (1 + math.cos(math.pi * done))


DECAYS: Registry[Callable[[float, str], float]] = Registry("decay")
"""The shapes of the learning rate outside streaming rounds, with the arguments and the result of `Laws.decay`."""
DECAYS.register("level", _level)
DECAYS.register("cosine", _cosine)

LAWS: Registry[Laws] = Registry("outer step")
LAWS.register("tapered", _Tapered())


def is_moderate(stream: "StreamRecord", n_miners: int) -> bool:
    """Whether one of `LAWS` allows a round's outer momentum and stated rate for `n_miners` equal miners.

    Smaller values are allowed too. Validators that replay the leader's rounds report a round with larger ones.
    """
    for name in LAWS.names:
        momentum, rate = LAWS[name].outer([1] * n_miners, math.inf, may_state_rate=bool(stream.outer_lr))
        if stream.momentum <= momentum and (stream.outer_lr or 0.0) <= (rate or 0.0):
            return True
    return False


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
