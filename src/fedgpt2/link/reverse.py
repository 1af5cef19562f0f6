"""Connections that miners open to the validator, because it cannot reach them, for example behind a router.

A miner connects to the validator's port, and sends a signed `GET /v1/connect` with `Upgrade: fedgpt2`. After the
response 101, the roles change: the validator sends its requests over this connection, and the miner responds, as if the
validator had opened it. A miner keeps a few connections open, because the validator may send several requests at once.

A reverse proxy may stand between the two, if it passes on upgrades. It may also serve the port under a path of its own,
because the signature covers only /v1/connect, and encrypt the connections with TLS.

A miner whose hotkey the validator does not know may connect if it is invited: its path is then /SECRET/v1/connect.
"""

import asyncio
import hashlib
import hmac
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import ExitStack, suppress
from typing import NamedTuple

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason, Refused
from fedgpt2.identity.signing import Authenticator, Signer
from fedgpt2.link.floods import connection_to_close, max_strangers
from fedgpt2.link.http_server import OpenConnection, Server
from fedgpt2.link.ports import listen
from fedgpt2.protocol.messages import RefusalBody, decode, encode, http_status
from fedgpt2.types import Hotkey

__all__ = ["Invitation", "ReverseListener", "ValidatorAddress", "keep_connected", "open_connection"]

_PATH = "/v1/connect"
_UPGRADE = "Connection: Upgrade\r\nUpgrade: fedgpt2\r\n"
_CONNECTIONS = 4  # that a miner keeps open
_SECONDS = 10.0  # time to connect and upgrade
_HEAD_BYTES = 8192  # maximum size of a request or response, without a body
_PAUSES = (1.0, 2.0, 4.0)  # seconds before a miner tries again; the last one is repeated
_UNREAD_MS = 60_000  # after this time, the kernel closes a connection whose other side does not respond
_EMPTY = hashlib.sha256(b"").hexdigest()  # digest of an empty body


class Invitation(NamedTuple):
    """Lets up to `most` further miners connect if they know the `secret`; `joined` gets the hotkey of each."""

    secret: str
    most: int
    joined: Callable[[Hotkey], None]


class ReverseListener:
    """The validator's port for miners that open the connections; keeps them until a request needs one."""

    def __init__(self, receiver: Hotkey, miners: Iterable[Hotkey], *, proxies: bool) -> None:
        """`receiver`: the validator's hotkey; `miners`: hotkeys that may connect; `proxies`: as in `Authenticator`."""
        self.invitation: Invitation | None = None
        self._named = allowed = frozenset(miners)
        self._authenticator = Authenticator(receiver, allowed=allowed, proxies=proxies)
        # by lower-case hotkey, because the host names of URLs have no capitals
        self._idle: dict[str, asyncio.Queue[socket.socket]] = {miner.lower(): asyncio.Queue() for miner in allowed}
        self._handshakes: dict[asyncio.Task[None], tuple[socket.socket, str]] = {}  # with the address; the oldest first
        self._most = max_strangers()  # maximum number of handshakes at a time
        self._accepting: asyncio.Task[None] | None = None

    async def start(self, host: str, port: int) -> int:
        """Start to listen; return the port. Raises PortInUseError or SetupError."""
        listening = listen(host, port, "--validator.port")
        listening.setblocking(False)
        self._accepting = asyncio.create_task(self._accept(listening))
        return int(listening.getsockname()[1])

    async def close(self) -> None:
        """Stop to listen, and close all idle connections."""
        tasks = [*self._handshakes, *filter(None, [self._accepting])]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for waiting in self._idle.values():
            while not waiting.empty():
                waiting.get_nowait().close()

    def serves(self, host: str) -> bool:
        """Whether `host`, the host name of a URL in small letters, stands for a miner that connects itself."""
        return host in self._idle

    async def connection(self, host: str) -> socket.socket:
        """Wait for an open connection of the miner `host`, and return it."""
        while True:
            found = await self._idle[host].get()
            if _is_open(found):
                return found
            found.close()

    async def _accept(self, listening: socket.socket) -> None:
        """Authenticate each caller. If there are too many at once, drop one, so that none blocks the others."""
        with listening:
            while True:
                try:
                    caller, address = await asyncio.get_running_loop().sock_accept(listening)
                except OSError:  # too many open files, or the caller is gone
                    await asyncio.sleep(_PAUSES[0])
                    continue
                if len(self._handshakes) >= self._most:
                    dropped = connection_to_close({task: address for task, (_, address) in self._handshakes.items()})
                    dropped.cancel()
                    await asyncio.wait([dropped])
                task = asyncio.create_task(self._admit(caller))
                self._handshakes[task] = caller, address[0]
                task.add_done_callback(self._end_handshake)

    def _end_handshake(self, task: asyncio.Task[None]) -> None:
        caller, _ = self._handshakes.pop(task)
        if task.cancelled():  # perhaps before it began
            caller.close()

    async def _admit(self, caller: socket.socket) -> None:
        """Authenticate a caller; keep its connection, or refuse and close it."""
        loop = asyncio.get_running_loop()
        with ExitStack() as failing, suppress(OSError, TimeoutError):
            failing.enter_context(caller)
            async with asyncio.timeout(_SECONDS / 2):
                try:
                    _keep_alive(caller)
                    hotkey = self._authenticate(await _request(caller))
                except PeerError as error:
                    await loop.sock_sendall(caller, _refusal(error))
                    return
                await loop.sock_sendall(caller, f"HTTP/1.1 101 Switching Protocols\r\n{_UPGRADE}\r\n".encode())
            failing.pop_all()
            waiting = self._idle[hotkey.lower()]
            while waiting.qsize() >= _CONNECTIONS:  # the miner has opened others since, so these may be broken
                waiting.get_nowait().close()
            waiting.put_nowait(caller)

    def _authenticate(self, request: bytes) -> Hotkey:
        """Return the hotkey of a miner that is named or invited. Raises PeerError for any other request."""
        prefix, headers = _parse(request)
        invitation, secret = self.invitation, prefix.rpartition("/")[2].encode()
        invited = invitation is not None and hmac.compare_digest(secret, invitation.secret.encode())
        self._authenticator.allowed = None if invited else self._named
        hotkey = self._authenticator.verify(headers, _EMPTY, "GET", _PATH)
        if invitation and not self.serves(hotkey.lower()):
            if len(self._idle) >= len(self._named) + invitation.most:
                raise Refused(Reason.BUSY, f"{invitation.most} miners have used this invitation already")
            self._idle[hotkey.lower()] = asyncio.Queue()
            invitation.joined(hotkey)
        return hotkey


class ValidatorAddress(NamedTuple):
    """Where a miner connects to.

    `prefix`: path under which a reverse proxy serves the port, or empty; `encrypted`: whether the proxy uses TLS.
    """

    hotkey: Hotkey
    host: str
    port: int
    prefix: str = ""
    encrypted: bool = False

    @property
    def place(self) -> str:
        """Host and port, as in a URL."""
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"

    def __str__(self) -> str:
        return f"{'https://' if self.encrypted else ''}{self.place}{self.prefix}"


async def keep_connected(server: Server, signer: Signer, to: ValidatorAddress, say: Callable[[str], None]) -> None:
    """Keep connections to a validator open until cancelled; `server` responds to the requests that arrive on them."""
    said = _Said(f"validator {to}", say)
    await asyncio.gather(*(_keep_one(server, signer, to, said) for _ in range(_CONNECTIONS)))


class _Said:
    """Reports the state of the connections when it changes."""

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self._name = name
        self._say = say
        self._last = ""

    def __call__(self, state: str) -> None:
        if state != self._last:
            self._say(f"{self._name}: {state}")
        self._last = state


async def _keep_one(server: Server, signer: Signer, to: ValidatorAddress, said: _Said) -> None:
    loop, pauses = asyncio.get_running_loop(), iter(_PAUSES)
    while True:
        try:
            opened = await open_connection(signer, to)
        except (PeerError, OSError) as error:
            said(f"cannot connect: {error}; trying again")
        else:
            said("connected")
            began, pauses = loop.time(), iter(_PAUSES)
            await server.adopt(opened)
            if loop.time() - began > _SECONDS:  # else another miner may use the same hotkey
                continue
        await asyncio.sleep(next(pauses, _PAUSES[-1]))


async def open_connection(signer: Signer, to: ValidatorAddress) -> OpenConnection:
    """Open a connection to the validator, and ask it to use it. Raises OSError, or PeerError if it refuses."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(_HEAD_BYTES)
    try:
        async with asyncio.timeout(_SECONDS):
            transport, _ = await loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(reader), to.host, to.port, ssl=to.encrypted or None
            )
            with ExitStack() as failing:
                failing.callback(transport.abort)
                _keep_alive(transport.get_extra_info("socket"))
                transport.write(_upgrade_request(signer, to))
                status = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1").partition(" ")[2][:3]
                if status != "101":
                    raise _reason(status, await reader.read(_HEAD_BYTES))
                if transport.is_closing():
                    raise NetworkError(Reason.CUT_OFF, "the connection was closed")
                transport.pause_reading()
                reader.feed_eof()  # so that `read` returns what has arrived, and does not wait for more
                received = await reader.read()
                failing.pop_all()
                return OpenConnection(transport, received)
    except TimeoutError as error:
        raise NetworkError(Reason.TIMED_OUT, f"no response within {_SECONDS:g} s") from error
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
        raise NetworkError(Reason.CUT_OFF, "the connection was closed, or the response is not HTTP") from error


def _upgrade_request(signer: Signer, to: ValidatorAddress) -> bytes:
    signed = signer.headers("GET", _PATH, receiver=to.hotkey)
    lines = "".join(f"{name}: {value}\r\n" for name, value in signed.items())
    return f"GET {to.prefix}{_PATH} HTTP/1.1\r\nHost: {to.place}\r\n{_UPGRADE}{lines}\r\n".encode()


def _keep_alive(connection: socket.socket) -> None:
    """Let the kernel close a connection if the other side is gone for about a minute."""
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {"TCP_NODELAY": 1, "TCP_KEEPIDLE": 30, "TCP_KEEPINTVL": 10, "TCP_KEEPCNT": 3}
    for name, value in {**options, "TCP_USER_TIMEOUT": _UNREAD_MS}.items():
        if hasattr(socket, name):  # not on all systems
            connection.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)


def _is_open(connection: socket.socket) -> bool:
    try:
        connection.recv(1, socket.MSG_PEEK)
    except BlockingIOError:
        return True
    except OSError:
        return False
    return False  # closed, or bytes that nobody asked for


async def _request(caller: socket.socket) -> bytes:
    """Read a request. Raises ProtocolError if it is too long, or if anything follows its headers."""
    loop, data = asyncio.get_running_loop(), b""
    while b"\r\n\r\n" not in data:
        part = await loop.sock_recv(caller, _HEAD_BYTES)
        data += part
        if not part or len(data) > _HEAD_BYTES:
            raise ProtocolError("the request is too long or has no end")
    if not data.endswith(b"\r\n\r\n"):
        raise ProtocolError("the request has a body")
    return data


def _parse(request: bytes) -> tuple[str, Mapping[str, str]]:
    """Return the path before /v1/connect, and the headers by lower-case name. Raises ProtocolError for another path."""
    first, *lines = request.decode("latin-1").split("\r\n")[:-2]
    method, target, *_ = [*first.split(" "), ""]
    if method != "GET" or not target.endswith(_PATH):
        raise ProtocolError(f"only GET {_PATH} is possible here")
    pairs = [(name.strip().lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines)]
    signed = [name for name, _ in pairs if name.startswith("x-bittensor-")]
    if len(set(signed)) < len(signed):
        raise ProtocolError("a signed header more than once")
    return target.removesuffix(_PATH), dict(pairs)


def _refusal(error: PeerError) -> bytes:
    body = encode(RefusalBody(reason=error.reason.value, detail=error.detail))
    status = f"HTTP/1.1 {http_status(error.reason)} Refused\r\nConnection: close\r\n"
    return f"{status}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body


def _reason(status: str, body: bytes) -> PeerError:
    """Return why the validator refused, or that a reverse proxy cannot reach it."""
    try:
        refused = decode(body, RefusalBody)
    except ProtocolError:
        return NetworkError(Reason.UNREACHABLE, f"status {status}, not from a validator")
    known = refused.reason in set(Reason)
    return Refused(Reason(refused.reason) if known else Reason.BAD_MESSAGE, refused.detail)
