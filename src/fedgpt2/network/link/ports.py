"""Listen on a TCP port, accept connections, and connect to another machine's port."""

import asyncio
import errno
import socket
from contextlib import suppress
from typing import Any

import aiohappyeyeballs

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
