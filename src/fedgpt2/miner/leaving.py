"""Let a miner that is stopped hand in its unsent steps first.

It says in its responses that it is leaving, and goes on working. The validator then orders a closing round, in which
all fragments are exchanged. A validator on a subnet does not.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress

from fedgpt2.protocol.messages import Order
from fedgpt2.protocol.streaming import LEAVING_SECONDS, STREAMING, Fragment

__all__ = ["UnsentSteps"]

_ORDERS = 2  # that may come before the closing one: one that is planned already, and one whose response tells
_SILENT_ROUNDS = 4  # without an order; the validator is then taken to be gone
_MIN_SILENCE = 3.0  # seconds


class UnsentSteps:
    """Knows whether the miner holds local steps that its validator lacks. Use it only on the event loop's thread."""

    def __init__(self) -> None:
        self.is_leaving = False
        self._holds = False
        self._order: Order | None = None  # the last one
        self._ordered_at = 0.0
        self._round_seconds = 0.0  # between the last two orders
        self._further = 0  # orders that were not closing, since the miner is leaving
        self._changed = asyncio.Event()

    @property
    def stall_seconds(self) -> float:
        """The time without progress after which a leaving miner gives up on a receipt or an upload."""
        longest = self._order.budget_seconds if self._order else 0.0  # the last round may have had an outage
        return max(LEAVING_SECONDS, min(_SILENT_ROUNDS * self._round_seconds, longest))

    def ordered(self, order: Order) -> None:
        """Note that the miner has begun an `order`."""
        if order == self._order:
            return
        now = time.monotonic()
        self._round_seconds = now - self._ordered_at if self._order else 0.0
        self._ordered_at = now
        self._order = order
        self._holds &= order.strategy == STREAMING
        self._further += self.is_leaving and not _is_closing(order)
        self._changed.set()

    def answered(self, order: Order) -> None:
        """Note that the answer to an `order` has left. It may still be on its way, so a leaving miner needs more."""
        if not self.is_leaving:
            self._holds = order.strategy == STREAMING and not _is_closing(order)

    def receipted(self, number: int) -> None:
        """Note the validator's receipt for round `number`."""
        if self._order and self._order.round == number and _is_closing(self._order):
            self.forget()

    def forget(self) -> None:
        """Note that the validator wants no more answers."""
        self._holds = False
        self._changed.set()

    async def hand_in(self, say: Callable[[str], None]) -> None:
        """Wait until the validator has all steps, or will not ask for them; at most for a minute."""
        if not self._holds or self._patience() <= 0:
            return
        self.is_leaving = True
        say("stopping: handing in the last steps first, within a minute; Ctrl-C again leaves at once")
        with suppress(TimeoutError):
            async with asyncio.timeout(LEAVING_SECONDS):
                while self._holds and self._further <= _ORDERS:
                    self._changed.clear()
                    await asyncio.wait_for(self._changed.wait(), self._patience())
        if self._holds:
            say("the last steps were not collected, so those of up to six rounds are lost")

    def _patience(self) -> float:
        """Return the seconds after which the next order is overdue. A closing round may take long."""
        if self._order and _is_closing(self._order):
            return self._ordered_at + LEAVING_SECONDS - time.monotonic()
        return self._ordered_at + max(_MIN_SILENCE, _SILENT_ROUNDS * self._round_seconds) - time.monotonic()


def _is_closing(order: Order) -> bool:
    fragment = Fragment.named(order.answer_codecs[0])
    return fragment is not None and fragment.count == 1
