"""The outer and the inner step of streaming runs that began with version 0.3 or earlier. Frozen."""

import math
from collections.abc import Sequence

from msgspec import UNSET, UnsetType

from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.training.optim.streaming_laws import Laws, equal_miners

__all__ = ["CONSTANT"]


class _Constant:
    """The outer momentum stays until the end, and the miners take shorter steps. See `Laws`."""

    def outer(
        self, orders: Sequence[int], exchanges_left: float, *, may_state_rate: bool
    ) -> tuple[float, float | UnsetType]:
        n_miners = equal_miners(orders)
        if len(orders) == 1 or not may_state_rate:
            return round(1 - math.pow(n_miners, -2 / 3), 3), UNSET
        return 0.75, round(min(1.0, 0.285 * math.sqrt(n_miners)), 3)

    def inner(self, stream: StreamRecord) -> tuple[float, float]:
        damping = (1 - stream.momentum) / (stream.outer_lr or 1.0)
        return damping ** (1 / 3), damping

    def decay(self, done: float, optimizer: str) -> float:
        return 0.5 * (1 + math.cos(math.pi * done))


CONSTANT: Laws = _Constant()
