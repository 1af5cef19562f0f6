"""Let a miner that is stopped finish what it owes, so that it loses neither steps nor pay.

It first hands in its unsent steps (`UnsentSteps`), and then stays until no exact check needs it (`OwedStates`).
"""

import asyncio
import time
from collections.abc import Callable, Container
from contextlib import suppress
from dataclasses import dataclass

from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.protocol.streaming import LEAVING_SECONDS, STREAMING, Fragment
from fedgpt2.protocol.work_log import log_request
from fedgpt2.reporting.observe.waiting import Phase

_ORDERS = 2  # that may come before the closing one: one that is planned already, and one whose response tells
_SILENT_ROUNDS = 4  # without an order; the validator is then taken to be gone
_MIN_SILENCE = 3.0  # seconds
_TICK = 0.1  # seconds between two looks at what is owed


class UnsentSteps:
    """Knows whether the miner holds local steps that its validator lacks. Use it only on the event loop's thread.

    A stopped miner says in its responses that it is leaving, and goes on working. The validator then orders a closing
    round, in which all fragments are exchanged. A validator on a subnet does not.
    """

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


@dataclass(frozen=True)
class _Awaited:
    """A receipt or the end of an upload."""

    validator: str
    phase: Phase
    since: float  # its last progress, by the monotonic clock
    round: int = 0  # of a receipt


class OwedStates:
    """Knows which receipts and uploads a miner must still wait for. Use it only on the event loop's thread.

    Any answer with states may be drawn, which only its receipt tells. A drawn state is owed until the validator asks
    for the bytes after its end: by that it confirms the upload. The miner does not wait for a validator that has ended,
    or that has been silent for a while.
    """

    def __init__(self, states: KeptStates) -> None:
        self.phase: Phase | None = None  # what `stay` waits for
        self._states = states
        self._receipts: dict[str, _Awaited] = {}  # of the last answer to each validator
        self._uploads: dict[str, _Awaited | None] = {}  # by digest; None: it is confirmed

    @property
    def has_unsent(self) -> bool:
        """Whether a validator has drawn a state, and has yet to fetch its end."""
        return any(each and each.phase.done < each.phase.whole for each in self._uploads.values())

    def answered(self, order: Order) -> None:
        """Note that the validator can have the answer to `order`."""
        if (request := log_request(order)) and request.states:
            phase = Phase(f"waiting for the receipt of round {order.round}")
            self._receipts[order.sender] = _Awaited(order.sender, phase, time.monotonic(), order.round)

    def receipted(self, receipt: Receipt) -> None:
        """Note a `receipt`, after the kept states have taken it."""
        if (awaited := self._receipts.get(receipt.sender)) and awaited.round <= receipt.round:
            del self._receipts[receipt.sender]
        self._uploads = {digest: each for digest, each in self._uploads.items() if self._states.find(digest)}
        if receipt.opens and receipt.opens not in self._uploads:  # the upload may be faster than the receipt
            self.sent(receipt.opens, 0, 0)

    def sent(self, digest: str, start: int, length: int) -> None:
        """Note that `length` bytes of a state, from `start` on, are on their way."""
        if found := self._states.find(digest):
            validator, size = found
            phase = Phase("uploading the weights for an exact check", start + length, size)
            self._uploads[digest] = _Awaited(validator, phase, time.monotonic()) if start < size else None

    def waits_for(self, patience: float, gone: Container[str]) -> Phase | None:
        """Return an upload or a receipt that is worth waiting for, if there is one.

        `patience`: the seconds without progress after which it has stalled.
        `gone`: the validators that have said that they end.
        """
        for each in (*self._uploads.values(), *self._receipts.values()):
            if each and each.validator not in gone and time.monotonic() < each.since + patience:
                return each.phase
        return None

    async def stay(self, patience: float, gone: Container[str], say: Callable[[str], None]) -> None:
        """Return once `waits_for`, with these arguments, finds nothing."""
        say("stopping: staying for the last receipt and any exact check, to keep the pay; Ctrl-C again leaves at once")
        while phase := self.waits_for(patience, gone):
            self.phase = phase
            await asyncio.sleep(_TICK)
        self.phase = None
