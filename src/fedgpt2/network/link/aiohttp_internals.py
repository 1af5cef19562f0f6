"""All uses of aiohttp's undocumented parts.

pyproject.toml allows only the tested releases of aiohttp. To allow another one, run `tests/network/link` with it:
`test_aiohttp_internals.py` fails if a name that is used here has changed.
"""

import asyncio
import socket
from collections import Counter, defaultdict
from contextlib import suppress
from functools import partial
from typing import Protocol, cast
from weakref import WeakSet

import aiohttp
from aiohttp.abc import AbstractStreamWriter
from aiohttp.client_proto import ResponseHandler
from aiohttp.connector import Connection
from aiohttp.tracing import Trace
from aiohttp.web import RequestHandler

from fedgpt2.network.link.tls import TlsTransport, Vouched, encrypt
from fedgpt2.network.link.unauthenticated import is_flood

_UNREAD_RESPONSES = 4  # of one connection; a request has one response, and perhaps 100 Continue before it


class ServerProtocol(RequestHandler):
    """The server's side of a connection. It handles two errors that aiohttp raises before any middleware runs."""

    async def start(self) -> None:
        """Respond to requests; close the connection if the host name in a request's URL is invalid."""
        try:
            await super().start()
        except ValueError:
            self.force_close()
        except TypeError:
            if self.transport is not None:
                raise
            # else the connection was lost after its request had arrived, and aiohttp has already removed the handler


class Request(aiohttp.ClientRequest):
    """A request whose sending task ignores a broken connection. Otherwise asyncio would log the task's error."""

    async def write_bytes(self, writer: AbstractStreamWriter, conn: Connection, length: int | None = None) -> None:
        """Write the body. A broken connection raises no error here, but where the response is awaited."""
        with suppress(ConnectionError):
            await super().write_bytes(writer, conn, length)


class _Opened(Protocol):
    """Connections that miners have opened; see `link.reverse_listener.ReverseListener`."""

    def serves(self, host: str) -> bool: ...

    async def connection(self, host: str) -> socket.socket: ...


class Connector(aiohttp.TCPConnector):
    """Opens connections to miners, or takes those that miners have opened, for which aiohttp has no interface.

    A request whose argument `ssl` is `Vouched` gets an encrypted connection, whoever has opened it.
    """

    def __init__(self, reverse: _Opened | None, sockets: aiohttp.SocketFactoryType | None = None) -> None:
        super().__init__(limit=0, keepalive_timeout=10.0, socket_factory=sockets)
        self._factory = cast("partial[ResponseHandler]", partial(_ClientProtocol, loop=asyncio.get_running_loop()))
        self._reverse = reverse
        # by the host name of a miner that opens the connections itself
        self.taken: defaultdict[str, WeakSet[ResponseHandler]] = defaultdict(WeakSet)
        self.waiting: Counter[str] = Counter()  # requests for which it has no connection

    async def _create_connection(
        self, req: aiohttp.ClientRequest, traces: list[Trace], timeout: aiohttp.ClientTimeout
    ) -> ResponseHandler:
        host = (req.url.raw_host or "").lower()
        if self._reverse is None or not self._reverse.serves(host):
            protocol = await super()._create_connection(req, traces, timeout)
        else:
            self.waiting[host] += 1
            try:
                opened = await _take(self._reverse, host, timeout.sock_connect)
            finally:
                self.waiting[host] -= 1
            _, protocol = await asyncio.get_running_loop().create_connection(self._factory, sock=opened)
            self.taken[host].add(protocol)
        if isinstance(req.ssl, Vouched) and protocol.transport is not None:
            protocol.transport = await encrypt(protocol.transport, req.ssl, timeout.sock_connect)
        return protocol


def has_hung_up(session: aiohttp.ClientSession, miner: str) -> bool:
    """Whether a request waits for a connection of the hotkey `miner`, and all earlier ones are closed.

    The request itself does not show that: aiohttp repeats it without an error if its connection was closed.
    """
    connector = session.connector
    host = miner.lower()
    if not isinstance(connector, Connector) or not connector.waiting[host]:
        return False
    return not any(protocol.is_connected() for protocol in connector.taken[host])


async def _take(reverse: _Opened, host: str, seconds: float | None) -> socket.socket:
    try:
        async with asyncio.timeout(seconds):
            return await reverse.connection(host)
    except TimeoutError as error:
        raise aiohttp.ConnectionTimeoutError("the miner is not connected to this validator") from error


def use_transport(server: ServerProtocol, transport: TlsTransport) -> None:
    """Replace a connection's transport before its first request; aiohttp cannot begin TLS on an open connection."""
    server.transport = transport


class _ClientProtocol(ResponseHandler):
    """A connection that is aborted if the miner sends responses without requests. aiohttp would store all of them."""

    def data_received(self, data: bytes) -> None:
        flood = is_flood(data)
        if not flood:
            super().data_received(data)
        if (flood or len(self) > _UNREAD_RESPONSES) and self.transport is not None:
            self.transport.abort()
