"""The addresses and ports of this machine: listen, connect, and find the address under which others reach it."""

import asyncio
import errno
import ipaddress
import os
import socket
import subprocess
from contextlib import suppress
from typing import Any, NamedTuple

import aiohappyeyeballs
import psutil

from fedgpt2.errors import PortInUseError, SetupError
from fedgpt2.event_loop import off_loop

QUEUE = 1024  # connections that may wait to be accepted; the kernel ignores further clients, which retry after 1 s
_NEXT_ADDRESS_SECONDS = 0.25  # RFC 8305, section 5


def host_and_port(host: str, port: int) -> str:
    """Return both as in a URL, where an IPv6 address stands in brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


async def connect(host: str, port: int) -> socket.socket:
    """Connect to whichever address of `host` responds first ("Happy Eyeballs"). Raises OSError.

    A home router often drops IPv6 silently and forwards IPv4. uvloop would wait for the first address alone.
    """
    # as bytes, or a name with an empty label would raise UnicodeError
    addresses = await off_loop(socket.getaddrinfo, host.encode(), port, type=socket.SOCK_STREAM)
    return await aiohappyeyeballs.start_connection(addresses, happy_eyeballs_delay=_NEXT_ADDRESS_SECONDS)


async def accept(listening: socket.socket) -> tuple[socket.socket, Any]:
    """Accept a connection; return it and its address. Unlike `loop.sock_accept`, this leaks none if cancelled."""
    loop = asyncio.get_running_loop()
    while True:
        with suppress(BlockingIOError):
            caller, address = listening.accept()
            caller.setblocking(False)
            return caller, address
        readable = asyncio.Event()
        loop.add_reader(listening, readable.set)
        try:
            await readable.wait()
        finally:
            loop.remove_reader(listening)


def reachable(host: str) -> str:
    """Return an address under which other machines of the same network reach a server that listens on `host`."""
    if host not in ("0.0.0.0", "::"):  # noqa: S104  (this only compares)
        return host
    return next((str(each.address.ip) for each in interfaces()), socket.gethostname())


def listen(host: str, port: int, flag: str) -> socket.socket:
    """Open a listening socket; the host `::` stands for all addresses, of IPv4 and IPv6.

    Raises PortInUseError or SetupError; `flag` is the setting for another port.
    """
    if host == "::" and not socket.has_dualstack_ipv6():
        host = "0.0.0.0"  # noqa: S104  (all addresses of a machine without IPv6)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    try:
        return socket.create_server((host, port), family=family, backlog=QUEUE, dualstack_ipv6=host == "::")
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(f"port {port} of {host} is in use; choose another with {flag}") from error
        why = (error.strerror or str(error)).partition(" (")[0]  # what follows repeats the address
        raise SetupError(f"cannot listen on {host_and_port(host, port)} ({flag}): {why}") from error


# --- The addresses of this machine, and which of them other machines most likely reach. Nothing here sends a packet.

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


# --- Tell a host in WSL2 how other machines can reach it.
# By default, WSL2 is a virtual machine behind a NAT inside Windows, so not even the LAN reaches its address. Only an
# administrator of Windows can change that: https://learn.microsoft.com/windows/wsl/networking

_SECONDS = 5.0


def wsl_advice(address: str, port: int, invite: str = "fedgpt2 invite") -> str:
    """Return what to do if the server at this machine's `address` is behind WSL2's NAT, and else "". Blocking.

    `invite`: the command that makes a link to the run.
    """
    if not _is_behind_nat():
        return ""
    return (
        "other machines cannot reach WSL2 yet; enter this in a PowerShell of an administrator:\n"
        f"  netsh interface portproxy add v4tov4 listenport={port} connectport={port} connectaddress={address}\n"
        f"  netsh advfirewall firewall add rule name=fedgpt2 dir=in action=allow protocol=TCP localport={port}\n"
        f"then, with the address that ipconfig shows there, enter here: {invite} --address ADDRESS:{port}"
    )


def _is_behind_nat() -> bool:
    command = ["wslinfo", "--networking-mode"]
    try:
        answer = subprocess.run(command, capture_output=True, text=True, timeout=_SECONDS, check=True)  # noqa: S603
    except (OSError, subprocess.SubprocessError):
        return "WSL_INTEROP" in os.environ  # early releases of WSL2 have neither this program nor another mode
    return answer.stdout.strip() == "nat"
