"""Tell a host who has tried to connect in vain, since often only the host can mend that."""

import time
from collections.abc import Callable

from fedgpt2.errors import Reason, Refused, printable
from fedgpt2.protocol.identity.tickets import StaleRequestError

__all__ = ["RefusalLog"]

_LINES = 5  # in a period; anybody can call, and a waiting miner does so every few seconds
_PERIOD = 3600.0  # seconds
_CAUSES = {
    Reason.WRONG_RECEIVER: "it asks for another hotkey; if it is meant for this run, send it a new link",
    Reason.FORWARDED: "it comes through a proxy, which --validator.proxies allows",
}


class RefusalLog:
    """Prints each address with each of its reasons once an hour, and at most five lines in that time."""

    def __init__(self, say: Callable[[str], None]) -> None:
        self._say = say
        self._told: set[tuple[str, Reason]] = set()
        self._began = time.monotonic()

    def __call__(self, address: str, error: Refused) -> None:
        """Note that a caller from `address` was refused."""
        if isinstance(error, StaleRequestError) or error.reason is Reason.BUSY:  # its next attempt will do
            return
        if time.monotonic() > self._began + _PERIOD:
            self._told.clear()
            self._began = time.monotonic()
        if (address, error.reason) in self._told or len(self._told) >= _LINES:
            return
        self._told.add((address, error.reason))
        cause = _CAUSES.get(error.reason) or printable(error.detail)
        last = "; further refusals of this hour are not shown" if len(self._told) == _LINES else ""
        self._say(f"a machine that calls from {address} was refused: {cause}{last}")
