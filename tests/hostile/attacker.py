"""A hostile caller, in a process of its own: python attacker.py '{"port": 8091, …}' < REQUESTS

The arguments of `main` are JSON. REQUESTS are `count` requests of equal length; each connection sends the next one, and
the first follows the last. Prints as JSON how often each HTTP status came; the status 0 stands for connections that
were closed without a response.
"""

import asyncio
import json
import os
import socket
import struct
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path


def thread_clock(thread: int) -> float:
    """Return the time in seconds; on Linux, it stands still while `thread` waits for a CPU that others use."""
    while True:
        waited, now = _waited(thread), time.perf_counter()
        if _waited(thread) == waited:  # otherwise it is unknown whether the wait was before or after `now`
            return now - waited


def _waited(thread: int) -> float:
    """Return the seconds that `thread` has waited for a CPU, plus those that other virtual machines took of one."""
    file = Path(f"/proc/{thread}/schedstat")  # its second number is the time of waiting, in nanoseconds
    if not file.exists():
        return 0.0
    steal = int(Path("/proc/stat").read_text().split(maxsplit=9)[8]) / os.sysconf("SC_CLK_TCK")  # of all CPUs together
    return int(file.read_text().split()[1]) / 1e9 + steal / (os.cpu_count() or 1)


async def main(
    port: int, server: int, count: int, connections: int, rate: int, left: int, drip: float, end: str
) -> None:
    """Open `rate` connections per second, and send a request on each; end when all but `left` are closed.

    The seconds of `rate` are those of `thread_clock` for the thread `server`, like the seconds that the tests measure.
    Otherwise a server that gets a third of a CPU would be measured under three times the rate.

    `drip`: if not 0, then send one more byte every `drip` seconds. `end`: "cut" or "reset" the connection after 0.1 s.
    """
    data = sys.stdin.buffer.read()
    size = len(data) // count

    async def send(number: int) -> int:
        response, start = b"", number % count * size
        with suppress(ConnectionError):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(data[start : start + size])
            reading = asyncio.ensure_future(reader.read(1 << 16))
            while drip and not reading.done():
                writer.write(b"x")
                await asyncio.wait({reading}, timeout=drip)
            if end:
                await asyncio.sleep(0.1)  # the server reads the body by now
                if end == "reset":
                    linger = struct.pack("ii", 1, 0)
                    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
                writer.transport.abort()
            response = await reading
            writer.close()
        return int(response.split()[1]) if response else 0

    sending, began = [], thread_clock(server)
    for number in range(connections):
        await asyncio.sleep(began + number / rate - thread_clock(server))
        sending.append(asyncio.create_task(send(number)))
    ended = asyncio.as_completed(sending)
    json.dump(Counter([await next(ended) for _ in range(connections - left)]), sys.stdout)
    for task in sending:
        task.cancel()
    await asyncio.gather(*sending, return_exceptions=True)


if __name__ == "__main__":
    asyncio.run(main(**json.loads(sys.argv[1])))
