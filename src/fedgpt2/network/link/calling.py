"""The miner's side of `link.reverse`: open connections to a validator, keep them open, and take leave."""

import asyncio
import re
from collections.abc import Callable, Container
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason, Refused, SetupError, UsageError
from fedgpt2.network.link.client import Address, parse
from fedgpt2.network.link.http_server import OpenConnection, Server
from fedgpt2.network.link.ports import connect, host_and_port
from fedgpt2.network.link.reverse import CONNECTIONS, HEAD_BYTES, PATH, PROOF, SECONDS, UPGRADE, keep_alive
from fedgpt2.protocol.identity.links import SCHEME, proof_of, split_link, without_secret
from fedgpt2.protocol.identity.signing import Signer, parse_hotkey
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError, TicketHolder
from fedgpt2.protocol.messages import RefusalBody, decode
from fedgpt2.types import Hotkey

__all__ = [
    "ValidatorAddress",
    "checked_place",
    "keep_connected",
    "open_connection",
    "take_leave",
    "validator_address",
    "validator_addresses",
]

_PAUSES = (1.0, 2.0, 4.0)  # seconds before a miner tries again; the last one is repeated
_REDIAL_PAUSES = (0.05, 0.1, 0.2, 0.4)  # seconds after the first connections in a row that did not last
_LEAVE_SECONDS = 2.0
_OFFERED_TICKET = re.compile(rf"\r\n{TICKET}: *(\w+)", re.IGNORECASE)


@dataclass(frozen=True)
class ValidatorAddress:
    """Where a miner connects to. As text, it has no secret."""

    hotkey: Hotkey
    host: str
    port: int
    prefix: str = field(default="", repr=False)  # path under which a reverse proxy serves the port
    encrypted: bool = False  # whether that proxy uses TLS
    secret: str = field(default="", repr=False)  # of the link that names this address
    tickets: TicketHolder = field(default_factory=TicketHolder, init=False, repr=False, compare=False)

    @property
    def place(self) -> str:
        """Host and port, as in a URL."""
        return host_and_port(self.host, self.port)

    def __str__(self) -> str:
        return without_secret(f"{'https://' if self.encrypted else ''}{self.place}{self.prefix}")


async def keep_connected(
    server: Server, signer: Signer, to: ValidatorAddress, say: Callable[[str], None], closing: Container[Hotkey] = ()
) -> None:
    """Keep connections to a validator open until cancelled; `server` responds to the requests that arrive on them.

    `closing`: the validators that have announced their end by now, so that their absence is no news.
    Raises SetupError if the validator does not, or no longer, accept the link.
    """
    said = _Said(f"validator {to}", say)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONNECTIONS):
                group.create_task(_keep_one(server, signer, to, said, closing))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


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


async def _keep_one(
    server: Server, signer: Signer, to: ValidatorAddress, said: _Said, closing: Container[Hotkey]
) -> None:
    loop = asyncio.get_running_loop()
    pauses = iter(_PAUSES)
    redial_pauses = iter(_REDIAL_PAUSES)
    while True:
        try:
            opened = await open_connection(signer, to)
        except (PeerError, OSError) as error:
            if to.secret and isinstance(error, Refused) and error.reason is Reason.UNKNOWN_CALLER:
                raise SetupError(f"validator {to}: {error.detail}; ask its operator for a new link") from error
            if to.hotkey not in closing:
                why = "no run listens there at present" if isinstance(error, ConnectionRefusedError) else error
                said(f"cannot connect: {why}; trying again")
            await asyncio.sleep(next(pauses, _PAUSES[-1]))
            continue
        said("connected")
        began = loop.time()
        pauses = iter(_PAUSES)
        await server.adopt(opened)
        if loop.time() - began > _PAUSES[0]:
            redial_pauses = iter(_REDIAL_PAUSES)
        else:  # another miner may use the same hotkey, and the two would displace each other without end
            await asyncio.sleep(next(redial_pauses, _PAUSES[0]))


async def take_leave(signer: Signer, to: ValidatorAddress) -> None:
    """Tell the validator that it need not wait for this miner. If that fails, it finds out by itself."""
    with suppress(PeerError, OSError):
        (await _call("DELETE", signer, to, "204", _LEAVE_SECONDS)).transport.close()


async def open_connection(signer: Signer, to: ValidatorAddress) -> OpenConnection:
    """Open a connection to the validator, and ask it to use it. Raises OSError, or PeerError if it refuses."""
    return await _call("GET", signer, to, "101", SECONDS)


async def _call(method: str, signer: Signer, to: ValidatorAddress, wanted: str, seconds: float) -> OpenConnection:
    """Make an `_attempt`, and a second one with a ticket if the validator's clock differs from this machine's."""
    try:
        return await _attempt(method, signer, to, wanted, seconds)
    except StaleRequestError as refusal:
        if not to.tickets.renew(refusal.ticket):
            raise
    return await _attempt(method, signer, to, wanted, seconds)


async def _attempt(method: str, signer: Signer, to: ValidatorAddress, wanted: str, seconds: float) -> OpenConnection:
    """Connect, send a request, and return the connection if the response has the status `wanted`."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(HEAD_BYTES)
    try:
        async with asyncio.timeout(seconds):
            transport, _ = await loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(reader),
                sock=await connect(to.host, to.port),
                ssl=to.encrypted or None,
                server_hostname=to.host if to.encrypted else None,
            )
            with ExitStack() as failing:
                failing.callback(transport.abort)
                keep_alive(transport.get_extra_info("socket"))
                transport.write(_request(method, signer, to))
                head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
                status = head.partition(" ")[2][:3]
                if status != wanted:
                    raise _reason(status, head, await reader.read(HEAD_BYTES))
                if transport.is_closing():
                    raise NetworkError(Reason.CUT_OFF, "the connection was closed")
                transport.pause_reading()
                reader.feed_eof()  # so that `read` returns what has arrived, and does not wait for more
                received = await reader.read()
                failing.pop_all()
                return OpenConnection(transport, received)
    except TimeoutError as error:
        raise NetworkError(Reason.TIMED_OUT, f"no response within {seconds:g} s") from error
    except (asyncio.IncompleteReadError, asyncio.LimitOverrunError) as error:
        raise NetworkError(Reason.CUT_OFF, "the connection was closed, or the response is not HTTP") from error


def _request(method: str, signer: Signer, to: ValidatorAddress) -> bytes:
    headers = signer.headers(method, PATH, receiver=to.hotkey, nonce=to.tickets.nonce(), ticket=to.tickets.ticket)
    if to.secret:
        headers[PROOF] = proof_of(to.secret, to.hotkey, signer.hotkey)
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{method} {to.prefix}{PATH} HTTP/1.1\r\nHost: {to.place}\r\n{UPGRADE}{lines}\r\n".encode()


def _reason(status: str, head: str, body: bytes) -> PeerError:
    """Return why the validator refused, or that a reverse proxy cannot reach it."""
    try:
        refused = decode(body, RefusalBody)
    except ProtocolError:
        return NetworkError(Reason.UNREACHABLE, f"status {status}, not from a validator")
    if refused.reason == Reason.STALE_REQUEST:
        offered = _OFFERED_TICKET.search(head)
        return StaleRequestError(refused.detail, offered[1] if offered else "")
    known = refused.reason in set(Reason)
    return Refused(Reason(refused.reason) if known else Reason.BAD_MESSAGE, refused.detail)


def validator_addresses(text: str) -> list[ValidatorAddress]:
    """Parse the value of `--validator`: addresses, separated by commas or spaces. Raises UsageError."""
    parts = re.split(rf"[,\s]+(?=(?:{SCHEME})?\w+@)", text.strip(", "))  # a path may have commas, too
    return [validator_address(part) for part in dict.fromkeys(parts)]


def validator_address(text: str) -> ValidatorAddress:
    """Parse a link, `HOTKEY@HOST:PORT`, the same with `/PATH`, or `HOTKEY@https://HOST/PATH`. Raises UsageError."""
    named, secret = split_link(text) if text.startswith(SCHEME) else (text, "")
    key, at, place = named.partition("@")
    if not (at and place):
        raise UsageError("--validator: not HOTKEY@HOST:PORT, nor a link")
    address, prefix, encrypted = _parse_place(place, "--validator")
    return ValidatorAddress(parse_hotkey(key), address.host, address.port, prefix, encrypted, secret)


def checked_place(text: str, flag: str) -> str:
    """Return a validator's address without a hotkey, as links name it. Raises UsageError, which names `flag`."""
    address, prefix, encrypted = _parse_place(text, flag)
    if address.hotkey or ":" not in text:
        raise UsageError(f"{flag}: not HOST:PORT")
    return f"{'https://' if encrypted else ''}{address}{prefix}"


def _parse_place(text: str, flag: str) -> tuple[Address, str, bool]:
    """Return host and port, a proxy's path, and whether the proxy uses TLS."""
    encrypted = text.startswith("https://")
    place, slash, path = text.removeprefix("https://").partition("/")
    if encrypted and not place.rpartition(":")[2].isdecimal():
        place = f"{place}:443"
    address = parse(place, flag)
    if address.connects_itself or not (path.isascii() and path.isprintable()) or " " in path:
        raise UsageError(f"{flag}: not HOST:PORT, with or without a path")
    return address, (slash + path).rstrip("/"), encrypted
