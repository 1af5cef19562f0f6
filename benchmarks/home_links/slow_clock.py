"""A clock that several processes slow down together, so that a busy machine has time to spare."""

import threading
import time
from collections.abc import Callable
from pathlib import Path

__all__ = ["SlowClock", "slow_down"]

_REAL = time.monotonic
_NOTICE = 3.0  # seconds from the announcement to the change; by then every process has read it


class SlowClock:
    """Replaces `time.monotonic`. It runs as that does until `slow_down` is called with the same `path`."""

    def __init__(self, path: Path, slowed: Callable[[float], None] = lambda _factor: None) -> None:
        """`slowed` is called with the factor when the clock slows down."""
        self._change = float("inf"), 1.0  # real time, factor
        threading.Thread(target=self._watch, args=(path, slowed), daemon=True).start()
        time.monotonic = self.now

    @property
    def factor(self) -> float:
        """Real seconds in a second of this clock."""
        return self._change[1] if _REAL() >= self._change[0] else 1.0

    def now(self) -> float:
        """Return the time in seconds."""
        real, (since, factor) = _REAL(), self._change
        return real if real < since else since + (real - since) / factor

    def _watch(self, path: Path, slowed: Callable[[float], None]) -> None:
        while not path.exists():
            time.sleep(0.25)
        since, factor = map(float, path.read_text().split())
        self._change = since, factor
        time.sleep(max(0.0, since - _REAL()))
        slowed(factor)


def slow_down(path: Path, factor: float) -> None:
    """Make all clocks with this `path` slower by `factor`; returns when that happens."""
    path.with_suffix(".new").write_text(f"{_REAL() + _NOTICE} {factor}")
    path.with_suffix(".new").replace(path)
    time.sleep(_NOTICE)
