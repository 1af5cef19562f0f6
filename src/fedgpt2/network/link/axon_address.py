"""The address of an axon (the HTTP server of a miner), parsed from `--axons`."""

import re
from collections.abc import Iterable
from dataclasses import dataclass

from fedgpt2.config.network import is_loopback
from fedgpt2.errors import UsageError
from fedgpt2.network.link.ports import host_and_port
from fedgpt2.protocol.identity.signing import is_hotkey, parse_hotkey
from fedgpt2.types import Hotkey

_HOST = re.compile(r"[A-Za-z0-9_](?:[A-Za-z0-9_.-]*[A-Za-z0-9_.])?")
_PORT = re.compile(r"[0-9]{1,5}")
_IPV6 = re.compile(r"[0-9A-Fa-f:.]+(?:%[A-Za-z0-9_.-]+)?")


@dataclass(frozen=True)
class Address:
    """One axon: host (IPv6 without brackets), port, and the only hotkey accepted there, if one is pinned.

    A miner that connects itself (`link.reverse_listener`) has only a hotkey, and no host.
    """

    host: str
    port: int
    hotkey: Hotkey | None = None

    @property
    def connects_itself(self) -> bool:
        """Whether the miner opens the connections."""
        return not self.host

    @property
    def loopback(self) -> bool:
        """Whether the axon is on this machine."""
        return is_loopback(self.host)

    @property
    def url(self) -> str:
        """Base URL, without a trailing slash."""
        return f"http://{self}"

    def __str__(self) -> str:
        if self.connects_itself:
            return str(self.hotkey)
        return host_and_port(self.host, self.port)


def parse(text: str, flag: str = "--axons") -> Address:
    """Parse `8091` (a port on this machine), `host:8091`, `[::1]:8091`, `HOTKEY@host:8091` or `HOTKEY`.

    Raises UsageError; its message names `flag`.
    """
    if is_hotkey(text):
        return Address("", 0, Hotkey(text))
    key, at, place = text.rpartition("@")
    host, colon, port = place.rpartition(":")
    if not colon:
        host = "127.0.0.1"
    elif host.startswith("[") and host.endswith("]") and _IPV6.fullmatch(host[1:-1]):
        host = host[1:-1]
    elif not _HOST.fullmatch(host):
        raise UsageError(f"{flag} {text[:100]!r}: not PORT, HOST:PORT or HOTKEY@HOST:PORT")
    if not (_PORT.fullmatch(port) and 0 < int(port) < 1 << 16):
        raise UsageError(f"{flag} {text[:100]!r}: no port between 1 and 65535")
    return Address(host, int(port), parse_hotkey(key) if at else None)


def require_pins(addresses: Iterable[Address]) -> None:
    """Raise UsageError if an address on another machine does not name the miner's hotkey."""
    for address in addresses:
        if not address.loopback and address.hotkey is None:
            raise UsageError(f"--axons {address}: not on this machine, so name the miner's key: HOTKEY@{address}")
