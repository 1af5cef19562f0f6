"""A baseline of `bench transport`: sends as many bytes as our validator and miners do, but over plain sockets.

It shows the cost of TCP itself, without tensor names and checks. Copying memory limits its speed, because each byte
is copied at least twice, into the kernel and out of it.

    python -m benchmarks.bench.transport_tcp miner BYTES SEED
    python -m benchmarks.bench.transport_tcp validator BYTES PORT...
"""

import socket
import sys
import threading
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor

from benchmarks.bench.worker import serve


def main(argv: Sequence[str]) -> None:
    """Run as miner or validator until standard input ends."""
    role, size, *ports = argv
    if role == "miner":
        _miner(int(size))
    else:
        _validator(int(size), [int(port) for port in ports])


def _miner(size: int) -> None:
    """Each time `size` bytes have arrived, send as many bytes back."""
    server = socket.create_server(("127.0.0.1", 0))
    body = _touched(size)

    def echo() -> None:
        connection, _ = server.accept()
        with connection:
            while _receive(connection, body):
                connection.sendall(body)

    threading.Thread(target=echo, daemon=True).start()
    serve({"port": lambda: server.getsockname()[1]})


def _validator(size: int, ports: list[int]) -> None:
    state, bodies = _touched(size), [_touched(size) for _ in ports]
    connections = [socket.create_connection(("127.0.0.1", port)) for port in ports]
    with ThreadPoolExecutor(len(ports)) as pool:

        def exchange(place: int) -> None:
            connections[place].sendall(state)
            _receive(connections[place], bodies[place])

        def trip(miners: int) -> float:
            start = time.perf_counter()
            list(pool.map(exchange, range(miners)))
            return time.perf_counter() - start

        def copy() -> float:
            start = time.perf_counter()
            bodies[0][:] = state
            return time.perf_counter() - start

        serve({"trip": trip, "copy": copy})
    for connection in connections:
        connection.close()


def _touched(size: int) -> memoryview:
    """Return a buffer that was written once, so that the kernel allocates its memory before the measurement."""
    return memoryview(bytearray(b"1") * size)


def _receive(connection: socket.socket, body: memoryview) -> bool:
    """Fill `body` from the connection; returns False if it is closed."""
    have = 0
    while have < len(body):
        taken = connection.recv_into(body[have:])
        if not taken:
            return False
        have += taken
    return True


if __name__ == "__main__":
    main(sys.argv[1:])
