"""The miner's side of `link.reverse_listener`: open connections to a validator, keep them open, and take leave."""

import asyncio
import re
from collections.abc import Callable, Container
from contextlib import ExitStack, suppress

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason, Refused, SetupError, printable
from fedgpt2.network.link.connection_advice import NotAValidatorError, why_not_connected, why_not_relayed
from fedgpt2.network.link.http_server import OpenConnection, Server
from fedgpt2.network.link.own_addresses import is_private
from fedgpt2.network.link.ports import connect
from fedgpt2.network.link.relay import PATH_SECONDS, Dialler
from fedgpt2.network.link.reverse_listener import (
    CONNECTIONS,
    HEAD_BYTES,
    INSTANCE,
    PATH,
    PROOF,
    SECONDS,
    UPGRADE,
    keep_alive,
)
from fedgpt2.network.link.terms_offer import OFFER
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.identity.invitation_links import proof_of
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.identity.tickets import TICKET, StaleRequestError
from fedgpt2.protocol.messages import RefusalBody, decode
from fedgpt2.types import Hotkey

_PAUSES = (1.0, 2.0, 4.0)  # seconds before a miner tries again; the last one is repeated
_REDIAL_PAUSES = (0.05, 0.1, 0.2, 0.4)  # seconds after the first connections in a row that did not last
_LEAVE_SECONDS = 2.0
_NEARBY_SECONDS = 4.0  # for the address of a link that also has a relay
_OFFERED_TICKET = re.compile(rf"\r\n{TICKET}: *(\w+)", re.IGNORECASE)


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
