"""Limits on what anyone may send to a port before a caller is authenticated.

*Strangers* are the connections on which no caller has been authenticated yet. If there are too many of them, one is
closed: the oldest of the network address that has most of them. If too many bytes were received on all of them
together, the one that sent most is closed.
"""

import asyncio
import ipaddress
import resource
from collections import Counter
from collections.abc import Mapping
from typing import TypeVar

T = TypeVar("T")

_MOST_HEADS = 32  # maximum number of requests or responses that may arrive together on one connection
_MAX_STRANGERS = 256  # maximum number of connections without an authenticated caller
_STRANGERS_BYTES = 8 << 20  # maximum number of bytes received on all these connections together


def max_strangers() -> int:
    """Return how many connections without an authenticated caller a port may have.

    There are 256, or a quarter of the files that the process may open, if that is less.
    """
    return min(_MAX_STRANGERS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)


def is_flood(data: bytes) -> bool:
    """Whether `data` has so many requests or responses that parsing all at once would hold up the event loop."""
    return data.count(b"\r\n\r\n") > _MOST_HEADS


def network_of(address: str) -> str:
    """Return what counts as one caller's address: in IPv6 the first 64 bits, since each home may choose the others."""
    if ":" not in address:
        return address
    parsed = ipaddress.IPv6Address(address)
    return str(parsed.ipv4_mapped or ipaddress.IPv6Network((int(parsed), 64), strict=False))


def connection_to_close(addresses: Mapping[T, str]) -> T:
    """Return the oldest connection of the address that has most of them. `addresses`: the oldest connection first."""
    ((most, _),) = Counter(addresses.values()).most_common(1)
    return next(connection for connection, address in addresses.items() if address == most)


class Strangers:
    """The connections of a server that have no authenticated caller; aborts some if they exceed the limits."""

    def __init__(self, most: int) -> None:
        """`most`: how many there may be."""
        self.most = most
        self._addresses: dict[asyncio.Transport, str] = {}  # the oldest first
        self._bytes: dict[asyncio.Transport, int] = {}

    def add(self, connection: asyncio.Transport) -> None:
        """Add a new connection."""
        self._addresses[connection] = network_of((connection.get_extra_info("peername") or [""])[0])
        self._bytes[connection] = 0
        while len(self._addresses) > self.most:
            self._abort(connection_to_close(self._addresses))

    def count(self, connection: asyncio.Transport, size: int) -> None:
        """Count `size` received bytes, unless the connection has an authenticated caller."""
        if connection in self._bytes:
            self._bytes[connection] += size
            while sum(self._bytes.values()) > _STRANGERS_BYTES:
                self._abort(max(self._bytes, key=self._bytes.__getitem__))

    def discard(self, connection: asyncio.Transport) -> None:
        """Forget a connection, because it is closed or its caller is authenticated."""
        self._addresses.pop(connection, None)
        self._bytes.pop(connection, None)

    def _abort(self, connection: asyncio.Transport) -> None:
        self.discard(connection)
        connection.abort()  # `close` would wait until the caller has read all responses
