"""Put programs behind slow links: network namespaces with limited rates, and a relay that adds a delay. Needs root.

    python -m benchmarks.home_links.namespaces HOST TARGET DELAY

is that relay, from HOST to TARGET. DELAY is the round-trip time in ms.
"""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from itertools import count

from benchmarks import ROOT

__all__ = ["PORT", "Machine", "homes"]

PORT = 8091
_RELAYED = 9000
_RELAY = (sys.executable, "-m", "benchmarks.home_links.namespaces")
_CABLE = (sys.executable, str(ROOT / "tests" / "internet" / "cable.py"))
_QUEUE = "burst 128kb latency 200ms"
_NETWORKS = count()  # a process can have several at once


@dataclass(frozen=True)
class Machine:
    """A namespace in the network of `homes`."""

    name: str
    host: str

    @property
    def inside(self) -> Sequence[str]:
        """The words before a command that runs on the machine."""
        return "ip", "netns", "exec", self.name

    def sent_bytes(self) -> int:
        """Return the bytes that have left the machine, with the headers of their packets."""
        return int(subprocess.check_output([*self.inside, "cat", "/sys/class/net/eth0/statistics/tx_bytes"]))

    @contextmanager
    def relay_to(self, other: "Machine", delay: float) -> Iterator[str]:
        """Yield the HOST:PORT at which this machine reaches `PORT` of the `other`, with a round trip of `delay` ms."""
        with subprocess.Popen([*self.inside, *_RELAY, self.host, other.host, str(delay)]) as process:
            try:
                yield f"{self.host}:{_RELAYED}"
            finally:
                process.terminate()


@contextmanager
def homes(number: int, down: float, up: float, round_trip: float = 0) -> Iterator[list[Machine]]:
    """Yield a server without limits, then `number` machines on links of these Mbit/s. They reach only each other.

    `round_trip`: the milliseconds between any two of these machines. Unlike a relay's delay, TCP sees it.
    """
    prefix = f"fedgpt2-{os.getpid()}-{next(_NETWORKS)}"
    machines = [Machine(f"{prefix}-{index}", f"10.78.0.{index + 1}") for index in range(number + 1)]
    server = machines[0].name
    with ExitStack() as stack:
        for index, machine in enumerate(machines):
            _run(f"ip netns add {machine.name}")
            stack.callback(_run, f"ip netns del {machine.name}")
            if index:
                stack.enter_context(_cable(machines[0], f"home{index}", machine, round_trip / 4))
                _run(f"ip -n {server} link set home{index} master eth0 up")
                _run(f"tc -n {server} qdisc add dev home{index} root tbf rate {down}mbit {_QUEUE}")
                _run(f"tc -n {machine.name} qdisc add dev eth0 root tbf rate {up}mbit {_QUEUE}")
            else:
                _run(f"ip -n {server} link add eth0 type bridge")
            _run(f"ip -n {machine.name} addr add {machine.host}/24 dev eth0")
            _run(f"ip -n {machine.name} link set eth0 up")
            _run(f"ip -n {machine.name} link set lo up")
        yield machines


@contextmanager
def _cable(server: Machine, port: str, machine: Machine, delay: float) -> Iterator[None]:
    """Connect a machine to the server's device `port`; each frame takes `delay` ms."""
    if not delay:
        _run(f"ip -n {server.name} link add {port} type veth peer name eth0 netns {machine.name}")
        yield
        return
    with subprocess.Popen([*machine.inside, *_CABLE, "eth0", port, str(delay)], stdout=subprocess.PIPE) as process:
        try:
            if not (process.stdout and process.stdout.readline()):
                raise OSError("the cable has not started; it needs /dev/net/tun")
            _run(f"ip -n {machine.name} link set {port} netns {server.name}")
            yield
        finally:
            process.terminate()


def _run(line: str) -> None:
    subprocess.run(line.split(), check=True)


async def relay(host: str, target: str, delay: float) -> None:
    """Pass connections on to `target`; every byte arrives `delay` seconds later."""
    loop = asyncio.get_running_loop()

    async def pump(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        waiting: asyncio.Queue[tuple[float, bytes]] = asyncio.Queue(256)

        async def late() -> None:
            while (item := await waiting.get())[1]:
                await asyncio.sleep(item[0] - loop.time())
                writer.write(item[1])
                await writer.drain()
            writer.close()

        sending = asyncio.create_task(late())
        with suppress(ConnectionError):
            while data := await reader.read(1 << 16):
                await waiting.put((loop.time() + delay, data))
        await waiting.put((0.0, b""))
        with suppress(ConnectionError):
            await sending

    async def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(ConnectionError):  # the target may not listen yet
            there = await asyncio.open_connection(target, PORT)
            await asyncio.gather(pump(reader, there[1]), pump(there[0], writer))

    await (await asyncio.start_server(accept, host, _RELAYED)).serve_forever()


if __name__ == "__main__":
    asyncio.run(relay(sys.argv[1], sys.argv[2], float(sys.argv[3]) / 2000))
