"""Carry the connections that miners open between any two networks, over iroh (https://iroh.computer).

Both sides connect to a relay, and through it try to open a direct path (hole punching). The miner calls by a `Dialler`,
and the validator accepts by `serve_relayed`. Each connection of `link.reverse_listener` is a QUIC stream, and reaches
the rest of the program as a socket. Signatures, invitations and TLS work on it as on TCP.

An endpoint asks the router to open a port (UPnP, NAT-PMP or PCP), which the library cannot switch off.
"""

import asyncio
import ctypes
import socket
from collections.abc import AsyncIterator, Callable, Coroutine, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

from fedgpt2.errors import NetworkError, Reason, SetupError
from fedgpt2.network.link.reverse_listener import CONNECTIONS, SECONDS, ReverseListener
from fedgpt2.protocol.identity.invitation_links import Via
from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    import iroh


ALPN = b"fedgpt2/1"
LIMITS = "a relay cannot be used through a proxy, with an access token, or with a private certificate authority"
_INSTALL = 'python -m pip install "iroh==1.2.0"'  # as the extra `relay` has it
_ONLINE_SECONDS = 10.0  # in which a relay that can be reached has answered
_QUIC_PORT = 7842  # at which relays tell an endpoint its public address
_CLOSE_SECONDS = 2.0  # for telling the peers
PATH_SECONDS = 2.0  # between two looks at the path of a connection
_PIECE = 1 << 18  # most bytes of one call of the library
_GATHER_SECONDS = 0.01  # after a short read; otherwise each packet would cost a call, and a turn of the event loop
_STRANGERS = "the relay"  # in place of the address of strangers
_STREAMS = 3 * CONNECTIONS  # open at a time, and in all for a stranger; each may be repeated with a ticket
_TURN_SECONDS = 0.05  # between two connections or streams of strangers


class Dialler:
    """Opens streams to a validator through the relay that its link names.

    They share one QUIC connection, which is opened when needed. Before that, nothing contacts the relay.
    """

    def __init__(self, via: Via) -> None:
        self.via = via
        self._closing = AsyncExitStack()
        self._tasks = Tasks()
        self._dialling = asyncio.Lock()
        self._endpoint: iroh.Endpoint | None = None
        self._connection: iroh.Connection | None = None

    @property
    def is_connected(self) -> bool:
        """Whether the QUIC connection is open."""
        return self._connection is not None and self._connection.close_reason() is None

    @property
    def path(self) -> str | None:
        """How its packets travel, "direct" or "relayed"; None if they do not."""
        return path_of(self._connection) if self._connection and self.is_connected else None

    @property
    def has_relay(self) -> bool:
        """Whether the relay has answered this machine."""
        return self._endpoint is not None and self._endpoint.addr().relay_url() is not None

    async def connect(self) -> socket.socket:
        """Return a new stream as a socket; the caller limits the time. Raises NetworkError or SetupError."""
        import iroh

        try:
            async with self._dialling:
                if self._endpoint is None:
                    self._endpoint = await self._closing.enter_async_context(open_endpoint([self.via.url]))
                if self._connection is None or not self.is_connected:
                    endpoint = iroh.EndpointId.from_bytes(bytes.fromhex(self.via.endpoint))
                    self._connection = await self._endpoint.connect(iroh.EndpointAddr(endpoint, self.via.url, []), ALPN)
            return as_socket(await self._connection.open_bi(), self._tasks)
        except iroh.IrohError as error:
            raise NetworkError(Reason.UNREACHABLE, error.message()) from error

    async def close(self) -> None:
        """Close all streams and the endpoint."""
        await self._tasks.close()
        await self._closing.aclose()


async def serve_relayed(listener: ReverseListener, url: str, key: bytes, say: Callable[[str], None]) -> None:
    """Accept miners at the relay `url`, and hand their streams to `listener`, until cancelled. Raises SetupError.

    `key` is the endpoint's secret key. Whoever has ever seen a link can reach the endpoint, under any number of keys.
    So until a connection has an authenticated stream, it is a *stranger*: it has a few streams and seconds, and all
    strangers together get a fixed share of the event loop. A flood of them can delay newcomers, but not the miners that
    are connected.
    """
    tasks = Tasks()
    turn = asyncio.Lock()
    async with open_endpoint([url], key) as endpoint:
        try:
            tasks.spawn(keep_online(endpoint, url, say))
            while incoming := await endpoint.accept_next():
                tasks.spawn(_Caller(listener, turn, say).serve(incoming))
                await _take_turn(turn)
        finally:
            await tasks.close()


class _Caller:
    """One QUIC connection that the validator has accepted."""

    def __init__(self, listener: ReverseListener, turn: asyncio.Lock, say: Callable[[str], None]) -> None:
        self._listener = listener
        self._turn = turn
        self._say = say
        self._tasks = Tasks()
        self._miner: Hotkey | None = None  # None: it is a stranger

    async def serve(self, incoming: "iroh.Incoming") -> None:
        """Accept streams until the connection is closed, or has been a stranger's for too long."""
        import iroh

        with suppress(iroh.IrohError, TimeoutError):
            async with asyncio.timeout(SECONDS) as limit:
                connection = await (await incoming.accept()).connect()
                try:
                    await self._accept_streams(connection, limit)
                finally:
                    connection.close(0, b"")
                    await self._tasks.close()

    async def _accept_streams(self, connection: "iroh.Connection", limit: asyncio.Timeout) -> None:
        connection.set_max_concurrent_bi_streams(_STREAMS)
        connection.set_max_concurrent_uni_streams(0)
        tries = 0
        while self._miner or tries < _STREAMS:
            stream = await connection.accept_bi()
            if not self._miner:
                tries += 1
                await _take_turn(self._turn)
            self._tasks.spawn(self._admit(connection, stream, limit))

    async def _admit(self, connection: "iroh.Connection", stream: "iroh.BiStream", limit: asyncio.Timeout) -> None:
        handshake = await self._listener.take(as_socket(stream, self._tasks), self._miner or _STRANGERS)
        await asyncio.wait([handshake])
        miner = None if handshake.cancelled() else handshake.result()
        if not miner or self._miner or limit.expired():
            return
        self._miner = miner
        limit.reschedule(None)
        said = None
        while True:
            await asyncio.sleep(PATH_SECONDS)  # first, since most connections begin relayed
            if (path := path_of(connection) or said) != said:
                self._say(f"{miner} is connected, {path}")
            said = path


async def _take_turn(turn: asyncio.Lock) -> None:
    async with turn:
        await asyncio.sleep(_TURN_SECONDS)


def require_iroh(otherwise: str) -> None:
    """Raise SetupError if iroh is not installed. `otherwise`: how to do without it."""
    if find_spec("iroh") is None:
        raise SetupError(f"a relay needs iroh; install it with: {_INSTALL} (or {otherwise})")


def disclosure(relay: str) -> str:
    """Return what the owner of a machine must be told before an endpoint uses `relay`."""
    return (
        f"connections may pass a third party's relay, {relay}, which sees addresses and volumes but no content, "
        "and a UDP port may be opened in your router"
    )


def endpoint_id(key: bytes) -> str:
    """Return the public key, as hex, of the endpoint with this secret `key` of 32 bytes."""
    import iroh

    return iroh.SecretKey.from_bytes(key).public().to_bytes().hex()


def speed_up_binding() -> None:
    """Let the binding copy what is sent at once. Its loop over single bytes costs a core for 2 MB a second.

    uniffi, which generates the binding, has mended this in 0.32; iroh 1.2.0 was built with 0.31.
    """
    from iroh import iroh_ffi

    def write(builder: Any, value: bytes) -> None:  # noqa: ANN401  (a private class)
        with builder._reserve(len(value)):
            end = ctypes.addressof(builder.rbuf.data.contents) + builder.rbuf.len
            ctypes.memmove(end, value, len(value))

    iroh_ffi._UniffiRustBufferBuilder.write = write  # type: ignore[method-assign]


@asynccontextmanager
async def open_endpoint(relays: Sequence[str], key: bytes | None = None) -> AsyncIterator["iroh.Endpoint"]:
    """Yield an endpoint that uses one of `relays`, and publishes nothing in a name service. Raises SetupError.

    `key`: the secret key of an endpoint that accepts connections; without it, the endpoint only opens them.

    An endpoint calls routers and public servers by itself. So a test may open one only in a network namespace without
    a route out, as those in `tests/internet` do.
    """
    import iroh

    speed_up_binding()
    try:
        options = iroh.EndpointOptions(
            preset=iroh.preset_minimal(),
            relay_mode=iroh.RelayMode.custom_from_urls([*relays]),
            secret_key=key,
            alpns=[ALPN] if key else [],
        )
        endpoint = await iroh.Endpoint.bind(options)
    except iroh.IrohError as error:
        raise SetupError(f"cannot use the relay {relays[0]}: {error.message()}") from error
    try:
        yield endpoint
    finally:
        with suppress(TimeoutError):
            await asyncio.wait_for(endpoint.close(), _CLOSE_SECONDS)


async def nearest_public_relay() -> str:
    """Return the URL of the free relay of iroh's makers that responds fastest; empty if none responds."""
    import iroh

    urls = sorted(iroh.RelayMode.default_mode().relay_map().urls())
    async with open_endpoint(urls) as endpoint:
        await is_online(endpoint)
        return endpoint.addr().relay_url() or ""


async def is_online(endpoint: "iroh.Endpoint") -> bool:
    """Whether the endpoint is connected to a relay, or gets there within ten seconds."""
    try:
        await asyncio.wait_for(endpoint.online(), _ONLINE_SECONDS)
    except TimeoutError:
        return False
    return True


async def keep_online(endpoint: "iroh.Endpoint", url: str, say: Callable[[str], None]) -> None:
    """Say when the relay at `url` is lost and back, until cancelled. Meanwhile, make the endpoint try it anew.

    By itself, an endpoint can stay cut off for hours (iroh's issue 4476).
    """
    import iroh

    was_online = True
    while True:
        online = await is_online(endpoint)
        if online and not was_online:
            say(f"the relay {url} is reached again")
        elif was_online and not online:
            say(
                f"the relay {url} cannot be reached, so nobody can connect through it; trying again. "
                f"If that lasts, check this machine's internet connection and the relay's URL; {LIMITS}"
            )
        was_online = online
        if online:
            await asyncio.sleep(_ONLINE_SECONDS)
        else:
            await endpoint.remove_relay(url)
            await endpoint.insert_relay(iroh.RelayConfig(url=url, quic_port=_QUIC_PORT))


class Tasks:
    """Tasks that end by themselves, or together."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start a task."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def close(self) -> None:
        """Cancel all tasks, and wait for their end."""
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running)


def path_of(connection: "iroh.Connection") -> str | None:
    """Return "direct" or "relayed"; None if the connection has no path at present."""
    return next(("relayed" if each.is_relay else "direct" for each in connection.paths() if each.is_selected), None)


def as_socket(stream: "iroh.BiStream", tasks: Tasks) -> socket.socket:
    """Return a non-blocking socket that is joined to `stream`. If either is closed, so is the other.

    It is one end of a pair of sockets, and has no IP address, so nothing takes its peer for a program on this machine.
    """
    outer, inner = socket.socketpair()
    outer.setblocking(False)
    inner.setblocking(False)
    tasks.spawn(_splice(stream, inner)).add_done_callback(lambda _task: inner.close())
    return outer


async def _splice(stream: "iroh.BiStream", inner: socket.socket) -> None:
    import iroh

    loop = asyncio.get_running_loop()
    sending = stream.send()
    receiving = stream.recv()

    async def outward() -> None:
        with suppress(OSError, iroh.IrohError):
            while data := await loop.sock_recv(inner, _PIECE):
                await sending.write_all(data)
        with suppress(iroh.IrohError):
            await sending.finish()

    async def inward() -> None:
        with suppress(iroh.IrohError):
            while data := await receiving.read(_PIECE):
                with suppress(OSError):  # it is closed; `outward` ends once it has sent what is left
                    await loop.sock_sendall(inner, data)
                if len(data) < _PIECE:
                    await asyncio.sleep(_GATHER_SECONDS)

    directions = Tasks()
    try:
        both = [directions.spawn(outward()), directions.spawn(inward())]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await directions.close()
