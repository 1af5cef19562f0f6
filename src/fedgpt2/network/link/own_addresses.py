"""The addresses of this machine, and which of them other machines most likely reach. Nothing here sends a packet."""

import ipaddress
import socket
from contextlib import suppress
from typing import NamedTuple

import psutil


def reachable(host: str) -> str:
    """Return an address under which other machines of the same network reach a server that listens on `host`."""
    if host not in ("0.0.0.0", "::"):  # noqa: S104  (this only compares)
        return host
    return next((str(each.address.ip) for each in interfaces()), socket.gethostname())


# Only the default route leads there: nobody has this address (RFC 7526), while labs do use those for documentation.
_FAR_AWAY = ("192.88.99.1", 1)
# Tailscale routes all of this range (RFC 6598), but the netmask of its interface covers only the machine's own address.
_TAILSCALE = ipaddress.IPv4Network("100.64.0.0/10")
_OF_CONTAINERS = ("docker", "br-", "virbr", "cni", "podman", "lxc", "lxd")  # how the names of their bridges begin


class Interface(NamedTuple):
    """A network interface that is up, with one of its IPv4 addresses."""

    name: str
    address: ipaddress.IPv4Interface


def interfaces() -> list[Interface]:
    """Return the interfaces that lead to other machines, the likeliest first.

    That is the one of the default route, unless it is a tunnel: a VPN takes that route, but friends are not in it.
    """
    states = {name: state for name, state in psutil.net_if_stats().items() if state.isup}
    found = [
        Interface(name, ipaddress.IPv4Interface(f"{each.address}/{each.netmask or 32}"))
        for name, addresses in psutil.net_if_addrs().items()
        for each in addresses
        if each.family == socket.AF_INET and name in states
    ]
    default = _default_address()

    def rank(each: Interface) -> tuple[bool, bool]:
        return "pointopoint" in states[each.name].flags, str(each.address.ip) != default

    def leads_out(each: Interface) -> bool:
        is_inner = each.address.is_loopback or each.address.is_link_local or each.name.startswith(_OF_CONTAINERS)
        return not is_inner or str(each.address.ip) == default

    return sorted(filter(leads_out, found), key=rank)


def is_private(host: str) -> bool:
    """Whether `host` is an IP address that the internet does not route, such as a home's, a carrier's or loopback."""
    try:
        return not ipaddress.ip_address(host).is_global
    except ValueError:
        return False


def is_nearby(host: str) -> bool:
    """Whether `host` is an IPv4 address in one of this machine's own networks."""
    try:
        address = ipaddress.IPv4Address(host)
    except ValueError:
        return False
    own = [each.address for each in interfaces()]
    if address in _TAILSCALE and any(each.ip in _TAILSCALE for each in own):
        return True
    return any(address in each.network for each in own)


def _default_address() -> str | None:
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(_FAR_AWAY)  # which only chooses the interface
        return str(probe.getsockname()[0])
    return None
