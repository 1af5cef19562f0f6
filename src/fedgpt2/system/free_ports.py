"""Find free ports on loopback for the programs that this one starts."""

import random
import socket
from collections import deque
from itertools import islice

_PORTS = range(10_000, 32_768)  # the system gives higher ones to any program, also while a miner is still starting
_GIVEN: deque[int] = deque(maxlen=64)  # They may still look free: a host's miner listens only once a friend has come.


def free_ports(count: int) -> tuple[int, ...]:
    """Return `count` different ports that are free on loopback, and not among the last 64 that were returned."""
    drawn = random.SystemRandom().sample(_PORTS, 100 + count)
    usable = (port for port in drawn if port not in _GIVEN and is_free(port))
    ports = tuple(islice(usable, count))
    _GIVEN.extend(ports)
    return ports


def is_free(port: int) -> bool:
    """Whether a miner could listen on this port of loopback."""
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as the miner does
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
