"""Bound each miner's share of a round's tokens, so that a hostile quarter of the miners has at most a third of them."""

from collections.abc import Sequence

__all__ = ["bounded", "most_share"]


def bounded(wanted: Sequence[int], histories: Sequence[float]) -> list[int]:
    """Cut the orders until none has more than its share of all windows; `histories`: see `Trust.history`."""
    windows, total = list(wanted), 0
    while total != (total := sum(windows)):
        most = (most_share(history, total, len(windows)) for history in histories)
        windows = [min(count, bound) for count, bound in zip(windows, most, strict=True)]
    return windows


def most_share(history: float, total: int, miners: int) -> int:
    """Return the most of `total` windows for a miner: 4 / (3 n) of them, and of the rest as much as its `history`."""
    newcomer = 4 * total // (3 * miners)
    return newcomer + int(history * max(0, total - newcomer))
