"""The miner's side of `link.reverse`: open connections to a validator, keep them open, and take leave."""

import asyncio
import re
import socket
import ssl
import uuid
from collections.abc import Callable, Container
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace

from fedgpt2.config.network import is_loopback
from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason, Refused, SetupError, UsageError, printable
from fedgpt2.network.link.client import Address, parse
from fedgpt2.network.link.http_server import OpenConnection, Server
from fedgpt2.network.link.offer import OFFER
from fedgpt2.network.link.ports import connect, host_and_port, is_nearby, is_private
from fedgpt2.network.link.relay import LIMITS, PATH_SECONDS, Dialler
from fedgpt2.network.link.reverse import CONNECTIONS, HEAD_BYTES, INSTANCE, PATH, PROOF, SECONDS, UPGRADE, keep_alive
from fedgpt2.protocol.identity.links import SCHEME, Via, proof_of, split_link, split_via, without_secret
from fedgpt2.protocol.identity.signing import Signer, parse_hotkey
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError, TicketHolder
from fedgpt2.protocol.messages import RefusalBody, decode
from fedgpt2.types import Hotkey

_PAUSES = (1.0, 2.0, 4.0)  # seconds before a miner tries again; the last one is repeated
_REDIAL_PAUSES = (0.05, 0.1, 0.2, 0.4)  # seconds after the first connections in a row that did not last
_LEAVE_SECONDS = 2.0
_NEARBY_SECONDS = 4.0  # for the address of a link that also has a relay
_DEFAULT_PORTS = {"https": 443, "http": 80}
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
    via: Via | None = field(default=None, repr=False)  # the relay of that link
    instance: str = field(default="", repr=False, compare=False)  # names this start of the miner; see `reverse`
    wants_offer: bool = field(default=False, repr=False, compare=False)  # in place of requests; see `link.offer`
    tickets: TicketHolder = field(default_factory=TicketHolder, init=False, repr=False, compare=False)

    @property
    def place(self) -> str:
        """Host and port, as in a URL."""
        return host_and_port(self.host, self.port)

    @property
    def party(self) -> str:
        """Who is there, as a miner's lines say. Whoever has a link knows the validator as the host."""
        return f"the host at {self}" if self.secret else f"validator {self}"

    def __str__(self) -> str:
        return without_secret(f"{'https://' if self.encrypted else ''}{self.place}{self.prefix}")


class HotkeyInUseError(SetupError):
    """Another machine works for the validator under this miner's hotkey."""


async def keep_connected(
    server: Server,
    signer: Signer,
    to: ValidatorAddress,
    say: Callable[[str], None],
    closing: Container[Hotkey] = (),
    *,
    relay: Dialler | None = None,
) -> None:
    """Keep connections to a validator open until cancelled; `server` responds to the requests that arrive on them.

    `closing`: the validators that have announced their end by now, so that their absence is no news.
    `relay`: is used whenever the validator's address fails.
    Raises SetupError if the link is withdrawn or used up, and HotkeyInUseError.
    """
    said = _Said(to.party, say)
    try:
        async with asyncio.TaskGroup() as group:
            for _ in range(CONNECTIONS):
                group.create_task(_keep_one(server, signer, to, said, closing, relay))
            if relay:
                group.create_task(_report_path(relay, said))
    except ExceptionGroup as failures:
        raise failures.exceptions[0] from None


class _Said:
    """Reports the state of the connections when it changes."""

    def __init__(self, name: str, say: Callable[[str], None]) -> None:
        self._name = name
        self._say = say
        self.last = ""

    def __call__(self, state: str) -> None:
        if state != self.last:
            self._say(f"{self._name}: {state}")
        self.last = state


async def _report_path(relay: Dialler, said: _Said) -> None:
    while True:
        await asyncio.sleep(PATH_SECONDS)
        if relay.path and said.last.startswith("connected"):
            said(f"connected, {relay.path}")


async def _keep_one(
    server: Server, signer: Signer, to: ValidatorAddress, said: _Said, closing: Container[Hotkey], relay: Dialler | None
) -> None:
    loop = asyncio.get_running_loop()
    pauses = iter(_PAUSES)
    redial_pauses = iter(_REDIAL_PAUSES)
    while True:
        try:
            opened = await open_either(signer, to, relay)
        except (PeerError, OSError) as error:
            if final := final_error(error, to):
                raise final from error
            if to.hotkey not in closing:
                said(f"cannot connect: {_why(error, to, relay)}; trying again")
            await asyncio.sleep(next(pauses, _PAUSES[-1]))
            continue
        said(f"connected, {relay.path or 'direct'}" if relay else "connected")
        began = loop.time()
        pauses = iter(_PAUSES)
        await server.adopt(opened)
        if loop.time() - began > _PAUSES[0]:
            redial_pauses = iter(_REDIAL_PAUSES)
        else:  # a validator or proxy that closes each connection at once must not cause a busy loop
            await asyncio.sleep(next(redial_pauses, _PAUSES[0]))


def _why(error: PeerError | OSError, to: ValidatorAddress, relay: Dialler | None) -> str:
    if relay:
        return why_not_relayed(error, relay.via.url, has_relay=relay.has_relay)
    if to.via and is_private(to.host) and not isinstance(error, Refused):
        return "the link's own address does not respond; from another network, it needs --use_relay true"
    return why_not_connected(error, to.host)


def final_error(error: PeerError | OSError, to: ValidatorAddress) -> SetupError | None:
    """Return the error with which a miner ends after a failure to connect; None if it should try again."""
    if not isinstance(error, Refused):
        return None
    if error.reason is Reason.DUPLICATE_HOTKEY:
        return HotkeyInUseError(f"{to.party}: {error.detail}; choose another --wallet.hotkey")
    if to.secret and error.reason is Reason.UNKNOWN_CALLER:
        return SetupError(f"{to.party}: {error.detail}; ask for a new link")
    return None


async def open_either(signer: Signer, to: ValidatorAddress, relay: Dialler | None) -> OpenConnection:
    """Open a connection at the validator's address, or else through the relay. Raises as `open_connection` does."""
    if relay is None:
        return await open_connection(signer, to)
    if not relay.is_connected:
        try:
            return await _call("GET", signer, to, "101", _NEARBY_SECONDS)
        except (PeerError, OSError) as error:
            if final_error(error, to):
                raise
    return await _call("GET", signer, to, "101", SECONDS, relay)


async def take_leave(signer: Signer, to: ValidatorAddress, *, relay: Dialler | None = None) -> None:
    """Tell the validator that it need not wait for this miner. If that fails, it finds out by itself."""
    way = relay if relay and relay.is_connected else None
    with suppress(PeerError, OSError):
        (await _call("DELETE", signer, to, "204", _LEAVE_SECONDS, way)).transport.close()


async def open_connection(signer: Signer, to: ValidatorAddress) -> OpenConnection:
    """Open a connection to the validator, and ask it to use it. Raises OSError, or PeerError if it refuses."""
    return await _call("GET", signer, to, "101", SECONDS)


async def _call(
    method: str, signer: Signer, to: ValidatorAddress, wanted: str, seconds: float, relay: Dialler | None = None
) -> OpenConnection:
    """Make an `_attempt`, and a second one with a ticket if the validator's clock differs from this machine's."""
    try:
        return await _attempt(method, signer, to, wanted, seconds, relay)
    except StaleRequestError as refusal:
        if not to.tickets.renew(refusal.ticket):
            raise
    return await _attempt(method, signer, to, wanted, seconds, relay)


async def _attempt(
    method: str, signer: Signer, to: ValidatorAddress, wanted: str, seconds: float, relay: Dialler | None
) -> OpenConnection:
    """Connect, send a request, and return the connection if the response has the status `wanted`."""
    loop, reader = asyncio.get_running_loop(), asyncio.StreamReader(HEAD_BYTES)
    to_proxy = to.encrypted and not relay
    try:
        async with asyncio.timeout(seconds):
            transport, _ = await loop.create_connection(
                lambda: asyncio.StreamReaderProtocol(reader),
                sock=await (relay.connect() if relay else connect(to.host, to.port)),
                ssl=to_proxy or None,
                server_hostname=to.host if to_proxy else None,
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
    if to.instance:
        headers[INSTANCE] = to.instance
    if to.wants_offer:
        headers[OFFER] = "1"
    if to.secret:
        headers[PROOF] = proof_of(to.secret, to.hotkey, signer.hotkey)
    lines = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return f"{method} {to.prefix}{PATH} HTTP/1.1\r\nHost: {to.place}\r\n{UPGRADE}{lines}\r\n".encode()


def _reason(status: str, head: str, body: bytes) -> PeerError:
    """Return why the validator refused, or that a reverse proxy cannot reach it."""
    try:
        refused = decode(body, RefusalBody)
    except ProtocolError:
        return NotAValidatorError(printable(status))
    if refused.reason == Reason.STALE_REQUEST:
        offered = _OFFERED_TICKET.search(head)
        return StaleRequestError(refused.detail, offered[1] if offered else "")
    known = refused.reason in set(Reason)
    return Refused(Reason(refused.reason) if known else Reason.BAD_MESSAGE, refused.detail)


def validator_addresses(text: str) -> list[ValidatorAddress]:
    """Parse the value of `--validator`: addresses, separated by commas or spaces. Raises UsageError."""
    parts = re.split(rf"[,\s]+(?=(?:{SCHEME})?\w+@)", text.strip(", "))  # a path may have commas, too
    instance = uuid.uuid4().hex  # one for all, since two addresses may lead to the same validator
    return [replace(validator_address(part), instance=instance) for part in dict.fromkeys(parts)]


def validator_address(text: str) -> ValidatorAddress:
    """Parse a link, `HOTKEY@HOST:PORT`, the same with `/PATH`, or `HOTKEY@https://HOST/PATH`. Raises UsageError."""
    named, secret = split_link(text) if SCHEME in text else (text, "")
    named, via = split_via(named)
    key, at, place = named.partition("@")
    if not (at and place):
        raise UsageError("--validator: not HOTKEY@HOST:PORT, nor a link")
    address, prefix, encrypted = _parse_place(place, "--validator")
    return ValidatorAddress(parse_hotkey(key), address.host, address.port, prefix, encrypted, secret, via)


def checked_place(text: str, flag: str) -> str:
    """Return a validator's address without a hotkey, as links name it. Raises UsageError, which names `flag`."""
    address, prefix, encrypted = _parse_place(text, flag)
    if address.hotkey or ":" not in text:
        raise UsageError(f"{flag}: not HOST:PORT")
    return f"{'https://' if encrypted else ''}{address}{prefix}"


def _parse_place(text: str, flag: str) -> tuple[Address, str, bool]:
    """Return host and port, a proxy's path, and whether the proxy uses TLS."""
    found = re.match(r"(https?|tcp)://", text.strip(), re.IGNORECASE)  # as browsers and tunnels print addresses
    scheme = found[1].lower() if found else ""
    place, slash, path = text.strip()[found.end() if found else 0 :].partition("/")
    if scheme in _DEFAULT_PORTS and not place.rpartition(":")[2].isdecimal():
        place = f"{place}:{_DEFAULT_PORTS[scheme]}"
    address = parse(place, flag)
    if address.connects_itself or not (path.isascii() and path.isprintable()) or " " in path:
        raise UsageError(f"{flag}: not HOST:PORT, with or without a path")
    return address, (slash + path).rstrip("/"), scheme == "https"


# --- Say why a miner probably cannot connect to its validator, and what helps.

_NEW_LINK = "ask the host for a new link"
_ANY_NETWORK = "ask the host for a link that works from any network (made with --relay public)"
_GATEWAY_FAILS = ("502", "503", "504")
_REFUSALS = {
    Reason.WRONG_RECEIVER: (
        f"a run with another key listens there; wait if the host is running something else, and otherwise {_NEW_LINK}"
    ),
    Reason.FORWARDED: "the connection passes a proxy, which the host must allow with --validator.proxies",
    Reason.STALE_REQUEST: "the clocks of the two machines differ too much; set both by the network's time",
    Reason.BAD_SIGNATURE: "the request was changed on the way; a proxy there must pass the headers X-Bittensor-* as is",
}


class NotAValidatorError(NetworkError):
    """Another HTTP server has responded in the validator's place."""

    def __init__(self, status: str) -> None:
        super().__init__(Reason.UNREACHABLE, f"status {status}, not from a validator")
        self.status = status


def why_not_connected(error: PeerError | OSError, host: str) -> str:
    """Return the likely cause of a failure to connect to `host`, with a remedy."""
    if isinstance(error, NotAValidatorError):
        if error.status in _GATEWAY_FAILS:
            return f"the proxy there does not reach the run (status {error.status}); the host must start or resume it"
        return (
            f"{error.detail}: another program has that address, or a proxy does not pass the upgrade (docs/deploy.md); "
            f"if the host cannot mend that, {_ANY_NETWORK}"
        )
    if isinstance(error, PeerError) and not isinstance(error, NetworkError):
        return _REFUSALS.get(error.reason, error.detail)
    if isinstance(error, socket.gaierror):
        return f"the name {host} is unknown; check this machine's internet connection, or {_NEW_LINK} with an address"
    if isinstance(error, ssl.SSLCertVerificationError):
        return f"the proxy's certificate is not trusted ({error.verify_message}); SSL_CERT_FILE names its authority"
    if isinstance(error, ssl.SSLError):
        return f"that port does not speak TLS; {_NEW_LINK}, whose address has no https://"
    if is_private(host) and not (is_loopback(host) or is_nearby(host)):
        return f"{host} is a private address, which works only in the host's own network; {_ANY_NETWORK}"
    return _why_silent(error, host)


def why_not_relayed(error: PeerError | OSError, url: str, *, has_relay: bool) -> str:
    """The same for a connection through the relay at `url`. `has_relay`: whether that has answered."""
    if isinstance(error, PeerError) and not isinstance(error, NetworkError):
        return _REFUSALS.get(error.reason, error.detail)
    if not has_relay:
        return (
            f"neither the link's address nor the relay {url} responds; check this machine's internet connection, "
            f"or ask the host for a link with another relay; {LIMITS}"
        )
    return f"the run does not respond at its relay; it may be paused or offline, and if it is not, {_NEW_LINK}"


def _why_silent(error: PeerError | OSError, host: str) -> str:
    if isinstance(error, ConnectionRefusedError):
        moved = "the link works only on the host's own machine" if is_loopback(host) else "its address has changed"
        return f"no run listens there at present; if the host's is running, {moved}, so {_NEW_LINK}"
    if isinstance(error, ConnectionError) or (isinstance(error, NetworkError) and error.reason is Reason.CUT_OFF):
        return "the connection was closed at once; a tunnel does that until the host starts or resumes the run"
    seen = error.detail if isinstance(error, PeerError) else error.strerror or str(error)
    barrier = "its firewall blocks the port" if is_private(host) else "its router does not forward the port"
    return f"{seen}: the host's machine is off or has a new address, or {barrier}; if that lasts, {_ANY_NETWORK}"
