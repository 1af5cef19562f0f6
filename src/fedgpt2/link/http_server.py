"""HTTP server: receive and send messages and blobs, refuse requests, listen on a port.

The server accepts or refuses a request by its headers, before it reads the body, and sends 100 Continue only if it
accepts. So a refused client that waits for 100 Continue sends no body. After a refusal, a connection with an unread
body is closed.

Anyone may connect. In the code, `strangers` are the connections on which no caller has been authenticated yet. If there
are too many of them, one is closed: the oldest of the network address that has most of them. If too many bytes were
received on all of them together, the one that sent most is closed.
"""

import asyncio
import errno
import logging
import re
import resource
import socket
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from typing import NamedTuple, TypeVar, cast

from aiohttp import web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http_exceptions import HttpProcessingError

from fedgpt2.errors import NetworkError, PeerError, PortInUseError, ProtocolError, Reason, SetupError
from fedgpt2.link.blobs import Blob, Incoming, progress_timeout, pump
from fedgpt2.protocol.messages import Message, RefusalBody, encode, http_status

__all__ = [
    "READ_BUFFER",
    "OpenConnection",
    "Server",
    "authenticated",
    "connection_to_close",
    "content_range",
    "empty_response",
    "error_logger",
    "hold_body",
    "is_flood",
    "listen",
    "max_strangers",
    "message_response",
    "reachable",
    "read_message",
    "receive_blob",
    "refusal_response",
    "send_blob",
]

T = TypeVar("T")

READ_BUFFER = 1 << 16  # bytes; aiohttp stops receiving a body while more than twice as many are unread
_KEEP_ALIVE = 15.0  # seconds an idle connection stays open; also the time a caller has for its headers
_REVERSE_KEEP_ALIVE = 120.0  # the same for a connection that this program has opened (`link.reverse`)
_LINGER_SECONDS = 0.5  # time for a refused client to read the refusal before its connection is closed
_RESPONSE_SECONDS = 10.0  # time for a client to read a response that is not a blob
_UNREAD_SECONDS = 60.0  # after this time, the kernel closes a connection whose other side reads nothing
_MOST_HEADS = 32  # maximum number of requests or responses that may arrive together on one connection
_MAX_STRANGERS = 256  # maximum number of connections without an authenticated caller
_STRANGERS_BYTES = 8 << 20  # maximum number of bytes received on all these connections together
_ACCEPTED = 64  # connections accepted at a time; with more than `_MAX_STRANGERS`, some would be closed unread
_QUEUE = 1024  # connections that may wait to be accepted; the kernel ignores further clients, which retry after 1 s
_RANGE = re.compile(r"bytes=([0-9]{1,16})-", re.ASCII)

Handler = Callable[[web.Request], Awaitable[web.StreamResponse]]


class _Response(web.Response):
    """A response that is not a blob. If the client does not read it in time, the connection is aborted.

    The connection also closes if the HTTP parser did not see the whole body of the request. After a refusal it stays
    open for a moment, so that the client can read the response.
    """

    _request: web.BaseRequest | None = None

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter | None:
        self._request = request
        if not request.content.is_eof():
            self.force_close()
        return await super().prepare(request)

    async def write_eof(self, data: bytes = b"") -> None:
        request = self._request
        try:
            async with asyncio.timeout(_RESPONSE_SECONDS):
                await super().write_eof(data)
        except TimeoutError:
            if request and request.transport:
                request.transport.abort()
        if request and self.status >= 400 and not request.content.is_eof():
            await _linger(request)


async def _linger(request: web.BaseRequest) -> None:
    """Wait before closing, because closing at once could reset the connection and lose the response.

    The refused body is not read meanwhile: otherwise anyone could keep the event loop busy by sending large bodies.
    """
    with suppress(OSError, web.RequestPayloadError, HttpProcessingError):
        async with asyncio.timeout(_LINGER_SECONDS):
            await request.content.wait_eof()


def authenticated(request: web.Request) -> None:
    """Record that the caller is authenticated, so that its connection is not closed to make room for others."""
    connection = cast("_Connection", request.protocol)
    connection.strangers.pop(connection, None)


def refusal_response(error: PeerError) -> web.Response:
    """Return the response to a refused request: a RefusalBody, with the HTTP status of the reason."""
    body = encode(RefusalBody(reason=error.reason.value, detail=error.detail))
    return _Response(status=http_status(error.reason), body=body, content_type="application/json")


def message_response(message: Message, status: int = 200) -> web.Response:
    """Return a response with `message` as its body."""
    return _Response(status=status, body=encode(message), content_type="application/json")


def empty_response() -> web.Response:
    """Return a response 204, without a body."""
    return _Response(status=204)


async def hold_body(request: web.Request) -> None:
    """Do nothing when a client waits for 100 Continue: `read_message` and `receive_blob` send it if they accept."""


async def read_message(request: web.Request, limit: int, *, seconds: float = 10.0) -> bytes:
    """Read a request's body of at most `limit` bytes.

    Raises before reading: ProtocolError(wrong_length) without Content-Length, ProtocolError(too_large) above `limit`.
    While reading: NetworkError(timed_out) after `seconds`, NetworkError(cut_off) if the connection ends.
    """
    length = _content_length(request)
    if length > limit:
        raise ProtocolError(f"message of {length} bytes, the limit is {limit}", Reason.TOO_LARGE)
    await _send_continue(request)
    try:
        async with asyncio.timeout(seconds):
            return await request.content.readexactly(length) if length else b""
    except TimeoutError as error:
        raise NetworkError(Reason.TIMED_OUT, f"message did not arrive within {seconds:g} s") from error
    except (asyncio.IncompleteReadError, web.RequestPayloadError, OSError) as error:
        # without the traceback: aiohttp keeps the error, and its frames would keep the received bytes in memory
        raise NetworkError(Reason.CUT_OFF, "message was cut off") from error.with_traceback(None)


async def receive_blob(request: web.Request, incoming: Incoming, *, progress_seconds: float) -> Blob:
    """Receive the blob of a PUT request, or the rest of it. After a NetworkError, `incoming` keeps the bytes received.

    Raises before reading: ProtocolError(wrong_length), if no bytes are missing, or if Content-Length or Content-Range
    do not match the missing ones. While reading: NetworkError(timed_out) after `progress_seconds` without a byte, and
    the errors of `pump` and `Incoming.finish`.
    """
    length = _content_length(request)
    have, whole = incoming.have, incoming.ref.length
    if length != whole - have or not length:
        raise ProtocolError(f"body of {length} bytes, {whole - have} are missing", Reason.WRONG_LENGTH)
    named = request.headers.get("Content-Range")
    if named != content_range(have, whole) and (have or named is not None):
        raise ProtocolError(f"Content-Range {str(named)[:60]}, not {content_range(have, whole)}", Reason.WRONG_LENGTH)
    await _send_continue(request)
    async with progress_timeout(progress_seconds) as progress:
        await pump(request.content, incoming, progress, request.transport)
    return await incoming.finish()


async def send_blob(request: web.Request, blob: Blob, *, progress_seconds: float = 30.0) -> web.StreamResponse:
    """Respond with a blob, or for `Range: bytes=N-` with its bytes from N on (status 206; 416 if there are none).

    Raises NetworkError, after aborting the connection: timed_out, if the client reads nothing for `progress_seconds`;
    cut_off, if it disconnects.
    """
    whole = blob.ref.length
    asked = _RANGE.fullmatch(request.headers.get("Range", ""))
    start = int(asked[1]) if asked else 0
    if start >= whole:
        return web.Response(status=416, headers={"Content-Range": f"bytes */{whole}"})
    response = web.StreamResponse(status=206 if asked else 200, headers={"Accept-Ranges": "bytes"})
    response.content_type = "application/octet-stream"
    response.content_length = whole - start
    if asked:
        response.headers["Content-Range"] = content_range(start, whole)
    await response.prepare(request)
    try:
        await _write(response, blob, start, progress_seconds)
    except NetworkError:
        if request.transport is not None:
            request.transport.abort()  # after half a body the connection is useless
        raise
    return response


async def _write(response: web.StreamResponse, blob: Blob, start: int, progress_seconds: float) -> None:
    try:
        async with progress_timeout(progress_seconds) as progress:
            for part in blob.slices(start):
                await response.write(part)
                progress()
            await response.write_eof()
    except ConnectionError as error:
        raise NetworkError(Reason.CUT_OFF, "the receiver closed the connection") from error


def content_range(start: int, whole: int) -> str:
    """Return the Content-Range header for the bytes from `start` to the end of a body of `whole` bytes."""
    return f"bytes {start}-{whole - 1}/{whole}"


def _content_length(request: web.Request) -> int:
    if request.headers.get("Content-Encoding", "identity").lower() != "identity":
        raise ProtocolError("bodies are sent as they are, without Content-Encoding")
    if request.content_length is None:
        raise ProtocolError("send Content-Length", Reason.WRONG_LENGTH)
    return request.content_length


async def _send_continue(request: web.Request) -> None:
    if request.transport is None:  # reading would raise a RuntimeError
        raise NetworkError(Reason.CUT_OFF, "the connection was closed")
    if request.headers.get("Expect", "").lower() == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def reachable(host: str) -> str:
    """Return an address under which other machines of the same network reach a server that listens on `host`."""
    if host not in ("0.0.0.0", "::"):  # noqa: S104  (this only compares)
        return host
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("10.255.255.255", 1))  # sends nothing, but chooses the network interface
        return str(probe.getsockname()[0])
    return socket.gethostname()


def listen(host: str, port: int, flag: str) -> socket.socket:
    """Open a listening socket. Raises PortInUseError or SetupError; `flag` is the setting for another port."""
    family, both = socket.AF_INET6 if ":" in host else socket.AF_INET, host == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((host, port), family=family, backlog=_QUEUE, dualstack_ipv6=both)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(f"port {port} of {host} is in use; choose another with {flag}") from error
        why = (error.strerror or str(error)).partition(" (")[0]  # what follows repeats the address
        raise SetupError(f"cannot listen on {host}:{port} ({flag}): {why}") from error


def max_strangers() -> int:
    """Return how many connections without an authenticated caller a port may have.

    There are 256, or a quarter of the files that the process may open, if that is less.
    """
    return min(_MAX_STRANGERS, resource.getrlimit(resource.RLIMIT_NOFILE)[0] // 4)


def is_flood(data: bytes) -> bool:
    """Whether `data` has so many requests or responses that parsing all at once would hold up the event loop."""
    return data.count(b"\r\n\r\n") > _MOST_HEADS


def connection_to_close(addresses: Mapping[T, str]) -> T:
    """Return the oldest connection of the address that has most of them. `addresses`: the oldest connection first."""
    ((most, _),) = Counter(addresses.values()).most_common(1)
    return next(connection for connection, address in addresses.items() if address == most)


class OpenConnection(NamedTuple):
    """A connection whose reading is paused, and the bytes of requests that have already arrived on it."""

    transport: asyncio.Transport
    received: bytes


class Server:
    """Serves an application on one host and port (0 chooses a free port).

    `flag`: the setting with the port, for error messages. `most`: how many connections without an authenticated caller
    may be open; if there are more, the oldest is closed. By default, it is `max_strangers()`.
    """

    def __init__(self, app: web.Application, host: str, port: int, flag: str = "--axon.port", most: int = 0) -> None:
        self.host = host
        self.port = port  # the one it listens on, once started
        self._flag = flag
        self._strangers = _Strangers(most or max_strangers())
        self._runner = web.AppRunner(app, shutdown_timeout=0.5)
        self._listening: asyncio.Server | None = None

    async def prepare(self) -> None:
        """Make the server ready for connections, without listening."""
        await self._runner.setup()

    def adopt(self, opened: OpenConnection) -> asyncio.Future[None]:
        """Respond to requests on a connection that this program has opened; the result is done when it is closed."""
        connection = self._connections(_REVERSE_KEEP_ALIVE)()
        opened.transport.set_protocol(connection)
        connection.connection_made(opened.transport)
        if opened.received:
            connection.data_received(opened.received)
        opened.transport.resume_reading()
        return connection.closed

    async def start(self) -> None:
        """Start to listen. Raises PortInUseError, or SetupError if this machine cannot listen on the address."""
        listening = listen(self.host, self.port, self._flag)
        if hasattr(socket, "TCP_USER_TIMEOUT"):  # Linux; connections inherit it
            listening.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(1000 * _UNREAD_SECONDS))
        self.port = listening.getsockname()[1]
        await self.prepare()
        loop = asyncio.get_running_loop()
        self._listening = await loop.create_server(self._connections(_KEEP_ALIVE), sock=listening, backlog=_ACCEPTED)
        listening.listen(_QUEUE)  # because `create_server` has set it to _ACCEPTED

    def _connections(self, keep_alive: float) -> Callable[[], "_Connection"]:
        return partial(_Connection, cast("web.Server", self._runner.server), self._strangers, keep_alive)

    async def stop(self) -> None:
        """Stop listening and close every connection; requests in progress get one more second to end."""
        if self._listening is not None:
            self._listening.close()
        self._strangers.most = 0  # so that a connection that is being accepted is closed, too
        await self._runner.cleanup()


class _Strangers(dict["_Connection", int]):
    """Number of bytes received on each connection without an authenticated caller, the oldest connection first."""

    def __init__(self, most: int) -> None:
        super().__init__()
        self.most = most

    def receive(self, connection: "_Connection", count: int) -> None:
        """Add `count` to a connection's bytes; close connections until their number and bytes are within limits."""
        self[connection] = self.get(connection, 0) + count
        while len(self) > self.most:
            self._abort(connection_to_close({each: each.address for each in self}))
        while sum(self.values()) > _STRANGERS_BYTES:
            self._abort(max(self, key=self.__getitem__))

    def _abort(self, connection: "_Connection") -> None:
        del self[connection]
        connection.wire.abort()  # `close` would wait until the caller has read all responses


class _Connection(web.RequestHandler):
    """An accepted connection; it is in `strangers` until a caller is authenticated on it."""

    def __init__(self, server: web.Server, strangers: _Strangers, keep_alive: float) -> None:
        self.closed: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        super().__init__(
            server,
            loop=asyncio.get_running_loop(),
            access_log=None,  # type: ignore[arg-type]
            keepalive_timeout=keep_alive,
            logger=error_logger(),
            lingering_time=0.0,  # do not read a refused body
            read_bufsize=READ_BUFFER,
            auto_decompress=False,
        )
        self.strangers = strangers

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        super().connection_made(transport)
        # Stored because aiohttp drops its reference before the connection ends; cast because uvloop's transports
        # are not subclasses of asyncio.Transport.
        self.wire = cast("asyncio.Transport", transport)
        self.address = str((transport.get_extra_info("peername") or [""])[0])
        self.strangers.receive(self, 0)

    def data_received(self, data: bytes) -> None:
        if is_flood(data):
            self.wire.abort()
            return
        if self in self.strangers:
            self.strangers.receive(self, len(data))
        super().data_received(data)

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

    def connection_lost(self, exc: BaseException | None) -> None:
        self.strangers.pop(self, None)
        if not self.closed.done():
            self.closed.set_result(None)
        super().connection_lost(exc)


@cache
def error_logger() -> logging.Logger:
    """Return a logger for a server's errors that drops malformed requests and broken connections."""
    logger = logging.Logger("fedgpt2.link")
    logger.parent = logging.getLogger()
    logger.addFilter(_is_internal)
    return logger


def _is_internal(record: logging.LogRecord) -> bool:
    """Whether the logged error is one of this program, not a malformed request or a broken connection."""
    error = record.exc_info[1] if record.exc_info else None
    if isinstance(error, UnicodeEncodeError) and error.object.startswith("Unknown Expect"):
        return False  # aiohttp quotes the caller's header Expect in its response, but cannot encode it
    return not isinstance(error, HttpProcessingError | ConnectionError)
