"""How far each follower has come, as its leader knows it, and when the leader waits for one.

Receipts wait for a limited time: so a follower that takes over has every round of which a miner holds a receipt.
Rounds wait only for a follower that may take over, a *successor*.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import NamedTuple

from fedgpt2.types import Hotkey

_ASKING_ROUNDS = 8  # a follower may ask for a checkpoint once in so many rounds
_CLOSING_SECONDS = 2.0  # for which a leader that is stopped lets its followers fetch the last round
_PACE_SECONDS = 0.2  # between two checks whether a successor for which the leader waits is still there
_SILENT_SECONDS = 15.0  # a follower is gone after so long without a request, or after `wait_seconds` if that is more


@dataclass
class KnownFollower:
    """What the leader knows of a follower."""

    seen: float  # when it last sent a request, by the monotonic clock
    needs: int  # the first round that it may still fetch
    has: int | None = None  # the last round in its ledger; None while it joins
    asked: int = -_ASKING_ROUNDS  # the round in which it last asked for a checkpoint
    knows_end: bool = False
    slack: float = math.inf  # rounds by which it may lag before the leader waits, if it is a successor

    def lag(self, last: int) -> int:
        """Return how many rounds up to `last` it lacks, not counting one that it has fetched and still checks."""
        return last - min(self.needs - 1, (self.has or 0) + 1)

    def may_ask(self, last: int) -> bool:
        """Note its request for a checkpoint after round `last`; False if it has had one too recently."""
        if last < self.asked + _ASKING_ROUNDS:
            return False
        self.asked = last
        return True


class _Held(NamedTuple):
    """The receipts of a round that wait for the followers."""

    number: int
    deliver: Callable[[], None]
    timer: asyncio.TimerHandle


class Audience:
    """The followers of one leader. Call its methods on the event loop; `connected` in any thread."""

    def __init__(self, last: int, wait_seconds: float, is_successor: Callable[[str], bool]) -> None:
        """Begin without followers.

        `last`: the round after which the leader starts.
        `wait_seconds`: the longest wait for a follower.
        `is_successor`: whether the follower with this hotkey could take over.
        """
        self.last = last  # the last round that is offered
        self._wait_seconds = wait_seconds
        self._is_successor = is_successor
        self._followers: dict[Hotkey, KnownFollower] = {}
        self._held: deque[_Held] = deque()  # oldest first
        self._changed = asyncio.Event()

    def heard(self, hotkey: Hotkey) -> KnownFollower:
        """Note a request of a follower, and return what is known of that follower."""
        follower = self._followers.setdefault(hotkey, KnownFollower(0.0, self.last))
        follower.seen = time.monotonic()
        return follower

    def connected(self) -> list[KnownFollower]:
        """Return the followers that have sent a request lately."""
        since = time.monotonic() - max(_SILENT_SECONDS, self._wait_seconds)
        return [each for each in list(self._followers.values()) if each.seen > since]

    async def wait_for_successor(self) -> None:
        """Wait until the fastest successor has fetched the last round, so that a takeover repeats only the next one.

        One that has just joined may lag behind, but in each round by one less.
        """
        for each in self._successors():
            each.slack = max(0, min(each.lag(self.last), each.slack - 1))

        def ready() -> bool:
            best = min(self._successors(), key=lambda each: (each.slack, each.lag(self.last)), default=None)
            return best is None or best.lag(self.last) <= best.slack

        end = time.monotonic() + self._wait_seconds
        while not ready() and time.monotonic() < end:
            await self.until(ready, _PACE_SECONDS)

    def _successors(self) -> list[KnownFollower]:
        following = [each for each in self.connected() if each.has is not None]
        return [each for hotkey, each in self._followers.items() if each in following and self._is_successor(hotkey)]

    def hold(self, number: int, deliver: Callable[[], None]) -> None:
        """Call `deliver` once all followers that are in step have round `number`, or after the longest wait."""
        timer = asyncio.get_running_loop().call_later(self._wait_seconds, self._release, number)
        self._held.append(_Held(number, deliver, timer))
        self.wake()

    async def see_off(self, max_waits: int) -> None:
        """Wait until all followers have the last round and know of the end, as long as each wait brings progress."""
        self.wake()

        def behind() -> list[int | None]:
            return [each.has for each in self.connected() if each.has != self.last or not each.knows_end]

        before: list[int | None] = []
        for _ in range(max_waits):
            if behind() != before:
                before = behind()
                await self.until(lambda: not behind(), self._wait_seconds)
        self._release(self.last)

    async def close(self) -> None:
        """Give the followers a moment for the last round. Receipts that still wait stay in the ledger."""
        await self.until(lambda: not self._held, _CLOSING_SECONDS)
        while self._held:
            self._held.pop().timer.cancel()

    def _release(self, number: int) -> None:
        while self._held and self._held[0].number <= number:
            held = self._held.popleft()
            held.timer.cancel()
            held.deliver()

    def wake(self) -> None:
        """Release the receipts of the rounds that all followers have, and let each `until` look again."""
        self._release(min([self.last, *(each.has for each in self.connected() if each.has is not None)]))
        self._changed.set()
        self._changed = asyncio.Event()

    async def until(self, holds: Callable[[], bool], seconds: float) -> None:
        """Wait until `holds()` is true, but at most `seconds`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                while not holds():
                    await self._changed.wait()
