"""The failure detector of a link: it tells a miner that is gone from one that is merely slow.

A slow miner still answers each poll with "pending", which serves as its heartbeat. A program that was killed has
closed its connections. A laptop that sleeps, or has lost its network, leaves them open and is silent.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from fedgpt2.errors import NetworkError, PeerError, Reason

_LONGEST_HEARTBEAT = 30.0  # seconds
_SHORTEST_ROUND = 1.5  # seconds; polls last whole seconds, so a shorter silence says nothing
_REDIAL_SECONDS = 0.5  # in which a running miner replaces its connections, if the network has reset them all
_LONGEST_TICK = 0.5  # seconds between two checks; if there are more, it was the validator that stood still


class Liveness:
    """Watches one miner while it has orders. Its silence adds up from one order to the next."""

    def __init__(self, hung_up: Callable[[], bool]) -> None:
        """`hung_up`: whether a miner that opens the connections itself has closed them all."""
        self.refused: PeerError | None = None  # why the last attempt to connect has failed, if it has
        self.gone: PeerError | None = None  # the result of the last `check`
        self.answer_seconds = _LONGEST_HEARTBEAT  # of its last order; the first one may keep a miner busy for long
        self._hung_up = hung_up
        self._paused = False
        self._moved = 0
        self._silence = 0.0
        self._closed = 0.0  # seconds without a connection
        self._checked = time.monotonic()

    @property
    def heartbeat(self) -> int:
        """Seconds after which the miner should respond to a poll, even without an answer."""
        return max(1, int(min(self.answer_seconds / 2, _LONGEST_HEARTBEAT)))

    def begin(self) -> None:
        """Note a new order, which may be cancelled before its first `check`."""
        self.refused = None
        self.gone = None

    @contextmanager
    def paused(self) -> Iterator[None]:
        """Count no silence in this context, in which the miner waits for an upload, or is a site at work."""
        self._paused = True
        try:
            yield
        finally:
            self._paused = False

    def check(self, moved: int, usual: float, rounds: int) -> PeerError | None:
        """Return why the miner counts as gone, or None. Call it several times a second.

        `moved`: the bytes of the link so far, in both directions. `usual`: the seconds of a round.
        `rounds`: for how many the miner may be silent.
        """
        now = time.monotonic()
        tick = 0.0 if self._paused else min(now - self._checked, _LONGEST_TICK)
        self._silence = self._silence + tick if moved == self._moved else 0.0
        self._closed = self._closed + tick if self._hung_up() else 0.0
        self._moved = moved
        self._checked = now

        # On a slow link, bytes may wait in buffers for as long as the miner's own orders take.
        patience = rounds * max(usual, self.answer_seconds, _SHORTEST_ROUND)
        if self._closed > _REDIAL_SECONDS:
            self.gone = NetworkError(Reason.UNREACHABLE, "it has closed its connections")
        elif self._silence > patience:
            self.gone = NetworkError(Reason.UNREACHABLE, f"it has been silent for {self._silence:.0f} s")
        else:
            self.gone = self.refused
        return self.gone
