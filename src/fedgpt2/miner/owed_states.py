"""Let a miner that is stopped stay until no exact check needs it any more.

Any answer with states may be drawn, which only its receipt tells. A drawn state is owed until the validator asks for
the bytes after its end: by that it confirms the upload. The miner does not wait for a validator that has ended,
or that has been silent for a while.
"""

import asyncio
import time
from collections.abc import Callable, Container
from dataclasses import dataclass

from fedgpt2.miner.kept_states import KeptStates
from fedgpt2.protocol.messages import Order, Receipt
from fedgpt2.protocol.work_log import log_request
from fedgpt2.reporting.observe.text import Phase

__all__ = ["OwedStates"]

_TICK = 0.1  # seconds between two looks at what is owed


@dataclass(frozen=True)
class _Awaited:
    """A receipt or the end of an upload."""

    validator: str
    phase: Phase
    since: float  # its last progress, by the monotonic clock
    round: int = 0  # of a receipt


class OwedStates:
    """Knows which receipts and uploads a miner must still wait for. Use it only on the event loop's thread."""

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
