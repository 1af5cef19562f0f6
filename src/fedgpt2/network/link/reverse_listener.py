"""Connections that miners open to the validator, because it cannot reach them, for example behind a router.

A miner connects to the validator's port, and sends a signed `GET /v1/connect` with `Upgrade: fedgpt2`. After the
response 101, the roles change: the validator sends its requests over this connection, and the miner responds, as if the
validator had opened it. A miner keeps a few connections open, because the validator may send several requests at once.
The validator begins TLS on them as on any other connection (`link.tls`), so the encryption also passes a proxy.

A reverse proxy may stand between the two, if it passes on upgrades. It may also serve the port under a path of its own,
because the signature covers only /v1/connect, and use TLS of its own.

A miner whose hotkey the validator does not know may connect if it is invited: a header then proves that it has a link.
A miner that ends sends `DELETE /v1/connect`. A site may ask only for the run's terms (`link.terms_offer`).

This is the validator's side; `link.reverse_caller` is the miner's.
"""

import asyncio
import hashlib
import socket
from collections import defaultdict
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakSet

from fedgpt2.errors import PeerError, ProtocolError, Reason, Refused
from fedgpt2.network.link.http_bodies import http_status
from fedgpt2.network.link.ports import accept, listen
from fedgpt2.network.link.terms_offer import OFFER, send_offer
from fedgpt2.network.link.unauthenticated import connection_to_close, max_strangers, network_of
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError
from fedgpt2.protocol.messages import RefusalBody, encode
from fedgpt2.types import Hotkey

PATH = "/v1/connect"
UPGRADE = "Connection: Upgrade\r\nUpgrade: fedgpt2\r\n"
PROOF = "X-Fedgpt2-Invitation"
INSTANCE = "X-Fedgpt2-Instance"  # see `Instances`
CONNECTIONS = 4  # that a miner keeps open
SECONDS = 10.0  # time to connect and upgrade
HEAD_BYTES = 8192  # maximum size of a request or response, without a body
_SWITCHING = f"HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}\r\n".encode()
_FAREWELL = b"HTTP/1.1 204 No Content\r\nConnection: close\r\n\r\n"
_ACCEPT_PAUSE = 1.0  # seconds after a connection could not be accepted
_RETURN_SECONDS = 2.5  # in which a running miner replaces a connection
_UNREAD_MS = 60_000  # after this time, the kernel closes a connection whose other side does not respond
_EMPTY = hashlib.sha256(b"").hexdigest()  # digest of an empty body

_Handshake = asyncio.Task[Hotkey | None]


class Guest(NamedTuple):
    """An authenticated caller that is not named, and its proof of having a link, which may be any text."""

    hotkey: Hotkey
    proof: str  # see `identity.invitation_links`
    only_looks: bool = False  # whether it asks for the run's terms, and does not join yet


class ReverseListener:
    """The validator's port for miners that open the connections; keeps them until a request needs one."""

    def __init__(self, receiver: Hotkey, miners: Iterable[Hotkey], *, proxies: bool) -> None:
        """`receiver`: the validator's hotkey; `miners`: hotkeys that may connect; `proxies`: as in `Authenticator`."""
        self.welcome: Callable[[Guest], Awaitable[None]] | None = None  # raises Refused unless the guest is invited
        self.refused: Callable[[str, Refused], None] = lambda _address, _error: None  # gets each refused caller
        self.offer: bytes | None = (
            None  # for `link.terms_offer`; empty: the run has no sites; None: it is not known yet
        )
        self.host = ""
        self.port = 0  # until it has started
        self._left: Callable[[Hotkey], None] | None = None
        self._named = allowed = frozenset(miners)
        self._authenticator = Authenticator(receiver, allowed=allowed, proxies=proxies)
        # by lower-case hotkey, because the host names of URLs have no capitals
        self._idle: dict[str, asyncio.Queue[socket.socket]] = {miner.lower(): asyncio.Queue() for miner in allowed}
        self._in_use: defaultdict[str, WeakSet[socket.socket]] = defaultdict(WeakSet)
        self._handshakes: dict[_Handshake, tuple[socket.socket, str]] = {}  # with the address; the oldest first
        self._offering: dict[Hotkey, asyncio.Task[None]] = {}
        self._instances = Instances(self._challenge)
        self._most = max_strangers()  # maximum number of handshakes at a time
        self._listening: socket.socket | None = None
        self._accepting: asyncio.Task[None] | None = None

    async def start(self, host: str, port: int) -> int:
        """Start to listen; return the port. Raises PortInUseError or SetupError."""
        listening = listen(host, port, "--validator.port")
        listening.setblocking(False)
        self._listening = listening
        self._accepting = asyncio.create_task(self._accept(listening))
        self.host = host
        self.port = int(listening.getsockname()[1])
        return self.port

    async def move(self, host: str) -> None:
        """Listen on the same port of `host` instead. Open connections stay. Raises as `start`, and is then deaf."""
        if host != self.host:
            await self._stop_accepting()
            await self.start(host, self.port)

    async def _stop_accepting(self) -> None:
        if self._accepting and self._listening:
            self._accepting.cancel()
            await asyncio.wait([self._accepting])
            self._listening.close()

    async def close(self) -> None:
        """Stop to listen, and close all idle connections."""
        await self._stop_accepting()
        tasks = [*self._handshakes, *self._offering.values()]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for waiting in self._idle.values():
            _close_oldest(waiting, 0)

    @contextmanager
    def reporting(self, left: Callable[[Hotkey], None]) -> Iterator[None]:
        """Within this context, call `left` when a miner takes leave. After it, no guest is welcome."""
        self._left = left
        try:
            yield
        finally:
            self._left, self.welcome = None, None

    def hang_up(self, miner: Hotkey) -> bool:
        """Close the idle connections of a miner; returns whether any was still open."""
        return _close_oldest(self._idle.get(miner.lower(), asyncio.Queue()), 0)

    def serves(self, host: str) -> bool:
        """Whether `host`, the host name of a URL in small letters, stands for a miner that connects itself."""
        return host in self._idle

    async def connection(self, host: str) -> socket.socket:
        """Wait for an open connection of the miner `host`, and return it."""
        while True:
            found = await self._idle[host].get()
            if _is_open(found):
                self._in_use[host].add(found)
                return found
            found.close()

    async def take(self, caller: socket.socket, address: str) -> _Handshake:
        """Begin to authenticate a caller; the task gives the hotkey of a miner that stays connected.

        If there are too many callers at once, one is dropped, so that no `address` blocks the others.
        """
        if len(self._handshakes) >= self._most:
            dropped = connection_to_close({task: network for task, (_, network) in self._handshakes.items()})
            dropped.cancel()
            try:
                await asyncio.wait([dropped])
            except asyncio.CancelledError:
                caller.close()
                raise
        network = network_of(address)
        task = asyncio.create_task(self._admit(caller, network))
        self._handshakes[task] = caller, network
        task.add_done_callback(self._end_handshake)
        return task

    def _challenge(self, miner: Hotkey) -> bool:
        """Make a running miner call again; returns whether it had a connection to lose."""
        if self.hang_up(miner):
            return True
        # On a slow link none is idle. A request that loses its connection is repeated.
        for connection in self._in_use[miner.lower()]:
            with suppress(OSError):  # it is closed already
                connection.shutdown(socket.SHUT_RDWR)
                return True
        return False

    async def _accept(self, listening: socket.socket) -> None:
        while True:
            try:
                caller, address = await accept(listening)
            except OSError:  # too many open files, or the caller is gone
                await asyncio.sleep(_ACCEPT_PAUSE)
                continue
            await self.take(caller, address[0])

    def _end_handshake(self, task: _Handshake) -> None:
        caller, _ = self._handshakes.pop(task)
        if task.cancelled():  # perhaps before it began
            caller.close()

    async def _admit(self, caller: socket.socket, address: str) -> Hotkey | None:
        """Authenticate a caller; keep its connection and return its hotkey, or respond and close it."""
        loop = asyncio.get_running_loop()
        with ExitStack() as failing, suppress(OSError, TimeoutError):
            failing.enter_context(caller)
            async with asyncio.timeout(SECONDS / 2):
                try:
                    keep_alive(caller)
                    method, headers = _parse(await _request(caller))
                    hotkey = await self._caller(method, headers)
                except PeerError as error:
                    if isinstance(error, Refused):
                        self.refused(address, error)
                    await loop.sock_sendall(caller, _refusal(error))
                    return None
                await loop.sock_sendall(caller, _SWITCHING if hotkey else _FAREWELL)
            if hotkey and self.offer and OFFER.lower() in headers:
                failing.pop_all()
                if earlier := self._offering.get(hotkey):
                    earlier.cancel()
                self._offering[hotkey] = asyncio.create_task(send_offer(caller, hotkey, self.offer))
            elif hotkey and (waiting := self._idle.get(hotkey.lower())):
                failing.pop_all()
                _close_oldest(waiting, CONNECTIONS - 1)  # the miner has opened others since, so these may be broken
                waiting.put_nowait(caller)
                return hotkey
        return None

    async def _caller(self, method: str, headers: Mapping[str, str]) -> Hotkey | None:
        """Return the hotkey of a named or invited miner that connects; None if one leaves. Raises PeerError."""
        welcome = self.welcome
        proof = headers.get(PROOF.lower(), "")
        instance = headers.get(INSTANCE.lower(), "")
        only_looks = OFFER.lower() in headers
        if proof and not welcome:  # its link may well be valid in a moment, or after a restart
            raise Refused(Reason.BUSY, "the validator takes no invitations at present")
        self._authenticator.allowed = None if proof else self._named
        hotkey = self._authenticator.verify(headers, _EMPTY, method, PATH)
        if method == "DELETE":
            if self.serves(hotkey.lower()) and self._instances.holds(hotkey, instance):
                self.hang_up(hotkey)
                if self._left:
                    self._left(hotkey)
            return None
        if welcome and hotkey not in self._named:
            await welcome(Guest(hotkey, proof, only_looks))
        if not only_looks:
            self._idle.setdefault(hotkey.lower(), asyncio.Queue())
            await self._instances.claim(hotkey, instance)
        elif self.offer is None:
            raise Refused(Reason.BUSY, "the validator is still starting")
        elif not self.offer:
            raise Refused(Reason.WRONG_MANIFEST, "this run has no sites; ask its host for one with --data.sites")
        return hotkey


class Instances:
    """Tells a miner that has restarted from a second machine with the same hotkey, such as a cloned virtual machine.

    Each start of a miner names itself by a random *instance*. When a new instance calls, the validator closes a
    connection of the earlier one. If that is still running, it replaces the connection at once, and keeps the hotkey.
    """

    def __init__(self, challenge: Callable[[Hotkey], bool]) -> None:
        """`challenge` closes at least one open connection of a hotkey, and returns whether there was any."""
        self._challenge = challenge
        self._holders: dict[Hotkey, _Holder] = {}

    def holds(self, hotkey: Hotkey, instance: str) -> bool:
        """Whether no other instance holds the hotkey."""
        return hotkey not in self._holders or self._holders[hotkey].instance == instance

    async def claim(self, hotkey: Hotkey, instance: str) -> None:
        """Let an authenticated instance hold its hotkey. Raises Refused(duplicate_hotkey) if another one keeps it."""
        holder = self._holders.setdefault(hotkey, _Holder(instance))
        if holder.instance == instance:
            holder.called.set()
            return
        now = asyncio.get_running_loop().time()
        if now >= holder.challenged_until:  # the calls of one instance share a challenge
            holder.called.clear()
            holder.challenged_until = now + (_RETURN_SECONDS if self._challenge(hotkey) else 0.0)
        with suppress(TimeoutError):
            async with asyncio.timeout_at(holder.challenged_until):
                await holder.called.wait()
        if holder.called.is_set():
            raise Refused(Reason.DUPLICATE_HOTKEY, "another machine is connected with the same hotkey")
        if self._holders[hotkey] is holder:
            self._holders[hotkey] = _Holder(instance)


@dataclass
class _Holder:
    instance: str
    called: asyncio.Event = field(default_factory=asyncio.Event)  # since it was challenged
    challenged_until: float = 0.0


def _close_oldest(waiting: asyncio.Queue[socket.socket], keep: int) -> bool:
    """Close all connections but the newest `keep`; returns whether any of them was still open."""
    was_open = False
    while waiting.qsize() > keep:
        with waiting.get_nowait() as connection:
            was_open |= _is_open(connection)
    return was_open


def keep_alive(connection: socket.socket) -> None:
    """Let the kernel close a connection if the other side is gone for about a minute."""
    if connection.family == socket.AF_UNIX:  # it stands for a stream of `link.relay`, and QUIC does the same
        return
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    options = {
        "TCP_NODELAY": 1,
        "TCP_KEEPIDLE": 30,
        "TCP_KEEPALIVE": 30,  # the same on macOS
        "TCP_KEEPINTVL": 10,
        "TCP_KEEPCNT": 3,
        "TCP_USER_TIMEOUT": _UNREAD_MS,
    }
    for name, value in options.items():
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
        part = await loop.sock_recv(caller, HEAD_BYTES)
        data += part
        if not part or len(data) > HEAD_BYTES:
            raise ProtocolError("the request is too long or has no end")
    if not data.endswith(b"\r\n\r\n"):
        raise ProtocolError("the request has a body")
    return data


def _parse(request: bytes) -> tuple[str, Mapping[str, str]]:
    """Return the method, and the headers by lower-case name. Raises ProtocolError."""
    first, *lines = request.decode("latin-1").split("\r\n")[:-2]
    method, target, *_ = [*first.split(" "), ""]
    if method not in ("GET", "DELETE") or not target.endswith(PATH):
        raise ProtocolError(f"only GET {PATH} is possible here")
    pairs = [(name.strip().lower(), value.strip()) for name, _, value in (line.partition(":") for line in lines)]
    signed = [name for name, _ in pairs if name.startswith("x-bittensor-")]
    if len(set(signed)) < len(signed):
        raise ProtocolError("a signed header more than once")
    return method, dict(pairs)


def _refusal(error: PeerError) -> bytes:
    body = encode(RefusalBody(reason=error.reason.value, detail=error.detail))
    status = f"HTTP/1.1 {http_status(error.reason)} Refused\r\nConnection: close\r\n"
    if isinstance(error, StaleRequestError):
        status += f"{TICKET}: {error.ticket}\r\n"
    return f"{status}Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n".encode() + body
