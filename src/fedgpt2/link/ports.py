"""Listen on a port, and find the address under which other machines reach it."""

import errno
import socket
from contextlib import suppress

from fedgpt2.errors import PortInUseError, SetupError

__all__ = ["QUEUE", "listen", "reachable"]

QUEUE = 1024  # connections that may wait to be accepted; the kernel ignores further clients, which retry after 1 s


def reachable(host: str) -> str:
    """Return an address under which other machines of the same network reach a server that listens on `host`."""
    if host not in ("0.0.0.0", "::"):  # noqa: S104  (this only compares)
        return host
    with suppress(OSError), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        probe.connect(("10.255.255.255", 1))  # sends nothing, but chooses the network interface
        return str(probe.getsockname()[0])
    return socket.gethostname()


def listen(host: str, port: int, flag: str) -> socket.socket:
    """Open a listening socket. Raises PortInUseError or SetupError; `flag` is the setting for another port."""
    family, both = socket.AF_INET6 if ":" in host else socket.AF_INET, host == "::" and socket.has_dualstack_ipv6()
    try:
        return socket.create_server((host, port), family=family, backlog=QUEUE, dualstack_ipv6=both)
    except OSError as error:
        if error.errno == errno.EADDRINUSE:
            raise PortInUseError(f"port {port} of {host} is in use; choose another with {flag}") from error
        why = (error.strerror or str(error)).partition(" (")[0]  # what follows repeats the address
        raise SetupError(f"cannot listen on {host}:{port} ({flag}): {why}") from error
