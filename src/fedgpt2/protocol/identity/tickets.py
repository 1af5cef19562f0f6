"""Prove that a request is fresh without comparing the clocks of two machines.

A receiver that refuses a time stamp offers a ticket: the present time by its own steady clock, with a MAC. The caller
then signs the ticket, and the nanoseconds since it got it in place of the time stamp. Their sum is the time of the
request by the receiver's clock, to which the usual limits apply. TLS 1.3 checks early data in this way (RFC 8446, 8.3).

Signing in a time that the peer merely states would be weaker: whoever forged that statement could collect requests
that become valid later. A ticket needs no trust. A forged one is refused, one that was held back only makes requests
look older, and none outlives the program that issued it, whose memory of nonces ends there too.
"""

import hmac
import re
import secrets
import time

from fedgpt2.errors import Reason, Refused

TICKET = "X-Fedgpt2-Ticket"  # the header, in refusals and in requests
TICKET_FORMAT = re.compile("[0-9a-f]{48}")  # 8 bytes of time, 16 of the MAC
# Nobody can set this clock, and it goes on while a laptop sleeps; on macOS, CLOCK_MONOTONIC does.
_STEADY = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class StaleRequestError(Refused):
    """A request is not provably fresh. Its caller may repeat it with `ticket`."""

    def __init__(self, detail: str, ticket: str) -> None:
        super().__init__(Reason.STALE_REQUEST, detail)
        self.ticket = ticket


class TicketIssuer:
    """The receiver's side. It stores nothing about the tickets that it has issued."""

    def __init__(self) -> None:
        self._key = secrets.token_bytes(32)
        self._began = time.clock_gettime_ns(_STEADY)

    def now(self) -> int:
        """Return the nanoseconds since this issuer was made."""
        return time.clock_gettime_ns(_STEADY) - self._began

    def issue(self) -> str:
        """Return a ticket for the present moment."""
        return self._ticket(self.now())

    def issued_at(self, ticket: str) -> int:
        """Return the time of a well-formed ticket, as `now` counts it. Raises StaleRequestError for a foreign one."""
        issued = int(ticket[:16], 16)
        if not hmac.compare_digest(ticket, self._ticket(issued)):
            raise StaleRequestError("the ticket is not from this start of the program", self.issue())
        return issued

    def _ticket(self, issued: int) -> str:
        stamp = issued.to_bytes(8)
        return (stamp + hmac.digest(self._key, stamp, "sha256")[:16]).hex()


class TicketHolder:
    """The caller's side, for one receiver. Until that offers a ticket, requests have plain time stamps."""

    def __init__(self) -> None:
        self.ticket = ""
        self._received = 0

    def nonce(self) -> int:
        """Return the nonce of a request that is signed now: the ticket's age, or else Unix time, in nanoseconds."""
        return max(1, time.clock_gettime_ns(_STEADY) - self._received) if self.ticket else time.time_ns()

    def renew(self, offered: str) -> bool:
        """Take the ticket of a refusal; returns whether the request is now worth repeating.

        A refusal without one ends the use of tickets, since other software may have replaced the receiver.
        """
        before = self.ticket
        self.ticket = offered if TICKET_FORMAT.fullmatch(offered) else ""
        self._received = time.clock_gettime_ns(_STEADY)
        return self.ticket != before
