"""The address at which a miner calls its validator, parsed from an invitation link or from `--validator`."""

import re
import uuid
from dataclasses import dataclass, field, replace

from fedgpt2.errors import UsageError
from fedgpt2.network.link.axon_address import Address, parse
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.protocol.identity.invitation_links import SCHEME, Via, split_link, split_via, without_secret
from fedgpt2.protocol.identity.signing import parse_hotkey
from fedgpt2.protocol.identity.tickets import TicketHolder
from fedgpt2.types import Hotkey

_DEFAULT_PORTS = {"https": 443, "http": 80}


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
    instance: str = field(default="", repr=False, compare=False)  # names this start of the miner; see `Instances`
    wants_offer: bool = field(default=False, repr=False, compare=False)  # only the terms; see `link.terms_offer`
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
