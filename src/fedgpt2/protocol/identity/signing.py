"""Sign and verify messages (in envelopes) and HTTP requests (by btauth/1), with sr25519 keys.

btauth/1 (`bittensor.http_auth`) signs method, request target, SHA-256 of the body, sender, receiver, and a nanosecond
time stamp that is also the nonce. The receiver accepts a request only once, and only within 10 seconds. The SHA-256 of
a POST's body is also sent in Content-Digest (RFC 9530), so that the signature can be verified before the body is read.

Machines whose clocks differ by more than that use `identity.tickets` in place of the time stamp.
"""

import base64
import hashlib
import re
import time
from collections import OrderedDict
from collections.abc import Callable, Mapping
from typing import TypeVar

import bittensor_core as core
from msgspec import Struct

from fedgpt2.errors import ProtocolError, Reason, Refused, UsageError
from fedgpt2.protocol.identity.tickets import TICKET, TICKET_FORMAT, StaleRequestError, TicketIssuer
from fedgpt2.protocol.messages import Envelope, Kind, decode, encode, signed_bytes
from fedgpt2.types import Hotkey

Verify = Callable[[str, bytes, bytes], bool]  # hotkey, message, signature -> whether the hotkey signed the message
M = TypeVar("M", bound=Struct)

_SIGNATURE_BYTES = 64
_SS58_FORMAT = 42  # Bittensor's address format
_MAX_ADDRESS = 64  # longest text to decode; an address has 48 characters, and time grows with the square of the length
MAX_AGE = 10.0  # seconds after which a request is refused
MAX_AHEAD = 2.0  # seconds by which a caller's clock may be ahead of the receiver's

_SENDER, _RECEIVER = "x-bittensor-hotkey", "x-bittensor-receiver"
_NONCE, _SCHEME, _SIGNATURE = "x-bittensor-nonce", "x-bittensor-crypto", "x-bittensor-signature"
_TICKET = TICKET.lower()
_FORMATS = {
    "x-bittensor-version": re.compile("1"),
    _SCHEME: re.compile("sr25519"),
    _NONCE: re.compile("[1-9][0-9]{0,19}"),
    _SIGNATURE: re.compile("0x[0-9a-f]{128}"),
    _RECEIVER: re.compile("[0-9A-Za-z]{1,60}"),
    _TICKET: re.compile(f"({TICKET_FORMAT.pattern})?"),
}
_CONTENT_DIGEST = re.compile(r"sha-256=:([A-Za-z0-9+/]{43}=):")


def is_hotkey(text: str) -> bool:
    """Whether `text` is an address in Bittensor's ss58 format, checksum included.

    Other formats of the same key are refused, so that each key has exactly one address.
    """
    if len(text) > _MAX_ADDRESS:
        return False
    try:
        return bool(core.ss58_encode(core.ss58_decode(text), _SS58_FORMAT) == text)
    except ValueError:
        return False


def parse_hotkey(text: str) -> Hotkey:
    """Return `text` as a hotkey. Raises UsageError if it is none."""
    if not is_hotkey(text):
        raise UsageError(f"{text[:64]!r} is not a hotkey (an ss58 address such as 5DtDLm5rQHSh…)")
    return Hotkey(text)


def verify(hotkey: str, message: bytes, signature: bytes) -> bool:
    """Whether `hotkey` made `signature` (64 bytes) for `message`; False for a malformed hotkey or signature."""
    if len(signature) != _SIGNATURE_BYTES or not is_hotkey(hotkey):
        return False
    return bool(core.verify(message, signature, hotkey, core.CRYPTO_SR25519))


class Signer:
    """A hotkey that signs messages (envelopes) and HTTP requests (btauth/1)."""

    def __init__(self, keypair: core.Keypair) -> None:
        self.keypair = keypair
        self.hotkey = Hotkey(keypair.ss58_address)

    def seal(self, kind: Kind, message: Struct) -> Envelope:
        """Put `message` into a signed envelope."""
        return self.seal_text(kind, encode(message).decode())

    def seal_text(self, kind: Kind, payload: str) -> Envelope:
        """Put a message that is already JSON into a signed envelope."""
        signature = bytes(self.keypair.sign(signed_bytes(kind, payload)))
        return Envelope(kind=kind, payload=payload, signer=self.hotkey, signature=signature.hex())

    def headers(
        self, method: str, path: str, body: bytes = b"", *, receiver: Hotkey, nonce: int | None = None, ticket: str = ""
    ) -> dict[str, str]:
        """Return btauth/1 headers, and Content-Digest if there is a body.

        `path`: request target with query, exactly as it is sent; `nonce`: by default, the current time in nanoseconds.
        With a `ticket` of the receiver, the nonce must be its age (`TicketHolder.nonce`).
        """
        stamp = str(time.time_ns() if nonce is None else nonce)
        signed = _signed(method, path, hashlib.sha256(body).hexdigest(), stamp, self.hotkey, receiver, ticket)
        headers = {
            "X-Bittensor-Version": "1",
            "X-Bittensor-Hotkey": self.hotkey,
            "X-Bittensor-Receiver": receiver,
            "X-Bittensor-Nonce": stamp,
            "X-Bittensor-Crypto": "sr25519",
            "X-Bittensor-Signature": f"0x{bytes(self.keypair.sign(signed)).hex()}",
        }
        if ticket:
            headers[TICKET] = ticket
        return {**headers, "Content-Digest": content_digest(body)} if body else headers


def open_envelope(envelope: Envelope, kind: Kind, type_: type[M], *, signer: str | None, verify: Verify = verify) -> M:
    """Check kind, signer and signature of an envelope; returns its message. `signer` None accepts any signer.

    `verify` checks the signature; simulations replace it, because their miners have no keys.

    Raises Refused(bad_signature) for a wrong signer, a wrong signature, or a message whose sender is not its signer;
    ProtocolError for another kind and for a payload that is not a `type_`.
    """
    if envelope.kind != kind:
        raise ProtocolError(f"envelope of kind {envelope.kind}, not {kind}")
    if signer is not None and envelope.signer != signer:
        raise Refused(Reason.BAD_SIGNATURE, f"{kind} signed by {envelope.signer[:64]}, not {signer}")
    if not verify(envelope.signer, signed_bytes(kind, envelope.payload), bytes.fromhex(envelope.signature)):
        raise Refused(Reason.BAD_SIGNATURE, f"signature of the {kind} does not verify")
    message = decode(envelope.payload, type_)
    sender = getattr(message, "hotkey" if kind == "info" else "sender", None)
    if sender != envelope.signer:
        raise Refused(Reason.BAD_SIGNATURE, f"{kind} of {str(sender)[:64]} signed by {envelope.signer}")
    return message


class Nonces:
    """Remembers the hotkey and nonce of each accepted request for `retention` seconds, so that replays are refused."""

    def __init__(self, retention: float) -> None:
        self._retention = retention
        self._expiry: OrderedDict[tuple[str, int], float] = OrderedDict()  # oldest first

    def seen(self, hotkey: str, nonce: int) -> bool:
        """Whether this pair was recorded and is still remembered."""
        now = time.monotonic()
        while self._expiry and next(iter(self._expiry.values())) <= now:
            self._expiry.popitem(last=False)
        return (hotkey, nonce) in self._expiry

    def record(self, hotkey: str, nonce: int) -> None:
        """Record a pair. Call it only for a valid signature, so that nobody can use up the nonces of others."""
        self._expiry[hotkey, nonce] = time.monotonic() + self._retention


class Authenticator:
    """Checks HTTP requests that are addressed to one hotkey and signed by their callers."""

    def __init__(self, hotkey: Hotkey, *, allowed: frozenset[str] | None, proxies: bool) -> None:
        """`allowed`: accepted callers (None: all), may change later; `proxies`: accept proxied requests."""
        self._hotkey = hotkey
        self.allowed = allowed
        self._proxies = proxies
        self._nonces = Nonces(MAX_AGE + MAX_AHEAD + 3.0)  # 3 s more, because the clock may be set back
        self._tickets = TicketIssuer()

    def check_forwarded(self, headers: Mapping[str, str]) -> None:
        """Raise Refused(forwarded) for a request with headers that proxies add, unless proxies are allowed."""
        if self._proxies:
            return
        for name in headers:
            if name.lower() in {"forwarded", "via"} or name.lower().startswith("x-forwarded-"):
                raise Refused(Reason.FORWARDED, f"request with a {name[:40]} header; this axon declares no proxy")

    def check_headers(self, headers: Mapping[str, str], method: str, path: str) -> None:
        """Make all checks of `verify` but that of the signature, for a request whose body is not known yet."""
        self._checked(headers, method, path)

    def verify(self, headers: Mapping[str, str], body_digest: str, method: str, path: str) -> Hotkey:
        """Authenticate a request; returns its caller. A second request with the same headers is refused.

        `body_digest`: SHA-256 of the body, as hex; `path`: request target with query. Raises Refused: forwarded,
        bad_message, wrong_receiver, unknown_caller, stale_request, replay, bad_signature.
        """
        fields, sent = self._checked(headers, method, path)
        sender = fields[_SENDER]
        signed = _signed(method, path, body_digest, fields[_NONCE], sender, self._hotkey, fields[_TICKET])
        if not verify(sender, signed, bytes.fromhex(fields[_SIGNATURE].removeprefix("0x"))):
            raise Refused(Reason.BAD_SIGNATURE, f"signature does not verify against {sender}")
        self._nonces.record(sender, sent)
        return Hotkey(sender)

    def _checked(self, headers: Mapping[str, str], method: str, path: str) -> tuple[dict[str, str], int]:
        """Return the signed headers of a request and its time, if nothing but the signature can be wrong with it."""
        self.check_forwarded(headers)
        if not (path.isascii() and method.isascii()):
            raise Refused(Reason.BAD_MESSAGE, "request target is not ASCII")
        fields = _auth_fields(headers)
        sender = fields[_SENDER]
        if fields[_RECEIVER] != self._hotkey:
            raise Refused(Reason.WRONG_RECEIVER, f"request is for {fields[_RECEIVER]}")
        if self.allowed is not None and sender not in self.allowed:
            raise Refused(Reason.UNKNOWN_CALLER, f"{sender} is not among the callers of this axon")
        sent = int(fields[_NONCE])
        now = time.time_ns()
        if fields[_TICKET]:
            sent += self._tickets.issued_at(fields[_TICKET])
            now = self._tickets.now()
        age = (now - sent) / 1e9
        if not -MAX_AHEAD <= age <= MAX_AGE:
            advice = "" if fields[_TICKET] else "; check both clocks"
            raise StaleRequestError(f"request is {age:.1f} s old{advice}", self._tickets.issue())
        if self._nonces.seen(sender, sent):
            raise Refused(Reason.REPLAY, "request was accepted before")
        return fields, sent


def _signed(method: str, path: str, body_digest: str, nonce: str, sender: str, receiver: str, ticket: str) -> bytes:
    """Return the bytes that btauth/1 signs for a request; a ticket is a further line."""
    lines = ["btauth/1", "sr25519", method.upper(), path, body_digest, nonce, sender, receiver]
    return "\n".join([*lines, ticket] if ticket else lines).encode()


def _auth_fields(headers: Mapping[str, str]) -> dict[str, str]:
    """Return the btauth/1 headers by lower-case name.

    Raises Refused(bad_message) if one is repeated, malformed or missing; the scheme and the ticket are optional.
    """
    fields: dict[str, str] = {}
    for name, value in headers.items():
        key = name.lower()
        if key in fields:
            raise Refused(Reason.BAD_MESSAGE, f"{key} more than once")
        if key.startswith("x-bittensor-") or key == _TICKET:
            fields[key] = value
    fields.setdefault(_SCHEME, "sr25519")
    fields.setdefault(_TICKET, "")
    malformed = [name for name, format_ in _FORMATS.items() if not format_.fullmatch(fields.get(name, ""))]
    if malformed or not is_hotkey(fields.get(_SENDER, "")):
        raise Refused(Reason.BAD_MESSAGE, f"{[*malformed, _SENDER][0]} is missing or malformed")
    return fields


def content_digest(body: bytes) -> str:
    """Return the value of the Content-Digest header for a body."""
    return f"sha-256=:{base64.b64encode(hashlib.sha256(body).digest()).decode()}:"


def announced_digest(headers: Mapping[str, str]) -> str | None:
    """Return the body's SHA-256, as hex, from the Content-Digest header; None without exactly one valid header."""
    values = [value for name, value in headers.items() if name.lower() == "content-digest"]
    found = _CONTENT_DIGEST.fullmatch(values[0]) if len(values) == 1 else None
    return base64.b64decode(found[1]).hex() if found else None
