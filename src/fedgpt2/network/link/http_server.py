"""Serve an aiohttp application on a port or on given connections.

Anyone may connect. Until a handler calls `authenticated`, a connection is under the limits of `link.unauthenticated`.
"""

import asyncio
import logging
import socket
import ssl
from functools import cache, partial
from typing import NamedTuple, cast

from aiohttp import web
from aiohttp.http import HttpProcessingError

from fedgpt2.config.network import is_loopback
from fedgpt2.network.link.aiohttp_internals import ServerProtocol, use_transport
from fedgpt2.network.link.http_bodies import READ_BUFFER
from fedgpt2.network.link.ports import QUEUE, listen
from fedgpt2.network.link.tls import TlsTransport, begins_tls
from fedgpt2.network.link.unauthenticated import Strangers, is_flood, max_strangers

_KEEP_ALIVE = 15.0  # seconds an idle connection stays open; also the time a caller has for its headers
_REVERSE_KEEP_ALIVE = 120.0  # the same for a connection that this program has opened (`link.reverse_listener`)
_UNREAD_SECONDS = 60.0  # after this time, the kernel closes a connection whose other side reads nothing
_ACCEPTED = 64  # connections accepted at a time; with more than `max_strangers()`, some would be closed unread


class OpenConnection(NamedTuple):
    """A connection whose reading is paused, and the bytes of requests that have already arrived on it."""

    transport: asyncio.Transport
    received: bytes


class Server:
    """Serves an application on one host and port (0 chooses a free port).

    `flag`: the setting with the port, for error messages. `most`: how many connections without an authenticated caller
    may be open; if there are more, the oldest is closed. By default, it is `max_strangers()`. `tls`: for callers that
    begin with a TLS handshake.
    """

    def __init__(
        self,
        app: web.Application,
        host: str,
        port: int,
        flag: str = "--axon.port",
        most: int = 0,
        *,
        tls: ssl.SSLContext | None = None,
    ) -> None:
        self._tls = tls
        self.host = host
        self.port = port  # the one it listens on, once started
        self._flag = flag
        self._strangers = Strangers(most or max_strangers())
        self._runner = web.AppRunner(app, shutdown_timeout=0.5)
        self._listening: asyncio.Server | None = None

    async def prepare(self) -> None:
        """Make the server ready for connections, without listening."""
        await self._runner.setup()

    def adopt(self, opened: OpenConnection) -> asyncio.Future[None]:
        """Respond to requests on a connection that this program has opened; the result is done when it is closed."""
        connection = self._connection(_REVERSE_KEEP_ALIVE)
        opened.transport.set_protocol(connection)
        connection.connection_made(opened.transport)
        opened.transport.resume_reading()
        if opened.received:
            connection.data_received(opened.received)
        return connection.closed

    async def start(self) -> None:
        """Start to listen. Raises PortInUseError, or SetupError if this machine cannot listen on the address."""
        listening = listen(self.host, self.port, self._flag)
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux; connections inherit it
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * _UNREAD_SECONDS))
        self.port = listening.getsockname()[1]
        await self.prepare()
        loop, connection = asyncio.get_running_loop(), partial(self._connection, _KEEP_ALIVE)
        self._listening = await loop.create_server(connection, sock=listening, backlog=_ACCEPTED)
        listening.listen(QUEUE)  # because `create_server` has set it to _ACCEPTED

    def _connection(self, keep_alive: float) -> "_Connection":
        http = ServerProtocol(
            cast("web.Server", self._runner.server),
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            keepalive_timeout=keep_alive,
            logger=_error_logger(),
            lingering_time=0.0,  # do not read a refused body
            read_bufsize=READ_BUFFER,
            auto_decompress=False,
        )
        return _Connection(http, self._strangers, self._tls)

    async def stop(self) -> None:
        """Stop listening and close every connection; requests in progress get one more second to end."""
        if self._listening is not None:
            self._listening.close()
        self._strangers.most = 0  # so that a connection that is being accepted is closed, too
        await self._runner.cleanup()


class _Connection(asyncio.Protocol):
    """Stands between a transport and aiohttp's protocol, and closes the connection if its caller floods the server."""

    def __init__(self, http: ServerProtocol, strangers: Strangers, tls: ssl.SSLContext | None) -> None:
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.strangers = strangers
        self._http = http
        self._tls = tls  # until the first bytes have arrived

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.wire = cast("asyncio.Transport", transport)  # uvloop's transports are not subclasses of it
        self._http.connection_made(transport)
        self.strangers.add(self.wire)

    def data_received(self, data: bytes) -> None:
        tls, self._tls = self._tls, None
        if tls and begins_tls(data):
            transport = TlsTransport(self.wire, tls)
            use_transport(self._http, transport)
            transport.data_received(data)
            return
        if is_flood(data):
            self.wire.abort()
            return
        self.strangers.count(self.wire, len(data))
        self._http.data_received(data)

    def eof_received(self) -> None:
        self._http.eof_received()

    def pause_writing(self) -> None:
        self._http.pause_writing()

    def resume_writing(self) -> None:
        self._http.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self.strangers.discard(self.wire)
        if not self.closed.done():
            self.closed.set_result(None)
        self._http.connection_lost(exc)


def connection_of(request: web.Request) -> asyncio.BaseProtocol | None:
    """Return an object that lives as long as the request's connection; None if that is closed."""
    return request.transport.get_protocol() if request.transport else None


def is_encrypted(request: web.Request) -> bool:
    """Whether the request's connection has TLS from end to end."""
    return isinstance(request.transport, TlsTransport)


def is_readable(request: web.Request) -> bool:
    """Whether other machines on the way could read the request and its response."""
    return not (is_encrypted(request) or is_loopback(request.remote or ""))


def authenticated(request: web.Request) -> None:
    """Record that the caller is authenticated, so that its connection is not closed to make room for others."""
    if isinstance(connection := connection_of(request), _Connection):
        connection.strangers.discard(connection.wire)


@cache
def _error_logger() -> logging.Logger:
    """Return a logger for a server's errors that drops malformed requests and broken connections."""
    logger = logging.Logger("fedgpt2.network.link")
    logger.parent = logging.getLogger()
    logger.addFilter(_is_internal)
    return logger


def _is_internal(record: logging.LogRecord) -> bool:
    """Whether the logged error is one of this program, not a malformed request or a broken connection."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, UnicodeEncodeError) and error.object.startswith("Unknown Expect"):
        return False  # aiohttp quotes the caller's header Expect in its response, but cannot encode it
    return not isinstance(error, HttpProcessingError | ConnectionError)
