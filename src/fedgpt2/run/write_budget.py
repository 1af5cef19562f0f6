"""Decide when to save a large state, so that saving takes at most 2 % of the time."""

from dataclasses import dataclass

_SHARE = 0.01  # of the wall time; half of the limit, because a write may take twice as long as expected
_FASTEST = 500e6  # bytes a second; a faster disk is not written more often, because writing wears it out


@dataclass
class WriteBudget:
    """The time that a program may spend on writes. All times are seconds of one monotonic clock."""

    began: float  # when the program started its work
    spent: float = 0.0  # on all writes so far
    last: float = 0.0  # on the latest write

    def due(self, now: float, size: int) -> bool:
        """Whether all writes stay within the budget if `size` more bytes are written now."""
        return self.spent + max(self.last, size / _FASTEST) <= _SHARE * (now - self.began)

    def add(self, seconds: float, size: int) -> None:
        """Count a write of `size` bytes that took `seconds`."""
        self.last = max(seconds, size / _FASTEST)
        self.spent += self.last
