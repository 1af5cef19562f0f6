"""A miner answers its validator while somebody without a key floods it, with connections and then with bodies.

    .venv/bin/python tests/network/link/flood.py [--seconds 120] [--rate 80] [--loop uvloop|asyncio]

A real miner process that may open 1,024 files, on loopback. Each connection of the flood sends 440 bytes of an
unfinished request and stays open. Then, for 12 s, 512 senders at a time name the validator's key, with a forged
signature, and send a body of 1 MiB each; then once more. It holds if 95 % of the validator's requests, each on a new
connection, are answered within a second during either flood, no socket is left 20 s after it, the bodies take at most
64 MB of memory, and the second time at most 8 MB more: the process keeps freed memory for itself. Exits 1 otherwise.
"""

import argparse
import asyncio
import json
import os
import resource
import sys
import tempfile
import time
from concurrent.futures import ProcessPoolExecutor
from contextlib import AsyncExitStack, suppress
from multiprocessing import get_context
from pathlib import Path

import aiohttp
import psutil
from bittensor_core import Keypair

from benchmarks.bench.report import commit, hardware
from benchmarks.bench.worker import forget_peak, memory
from fedgpt2.config import Limits
from fedgpt2.errors import NetworkError, Reason, Refused
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.local_miners import start_miner
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.types import Hotkey

FILES, BODIES, BODY_SECONDS = 1024, 512, 12.0
UNFINISHED = b"GET /v1/info HTTP/1.1\r\nX-Long: " + b"x" * 409
VALIDATOR = Signer(Keypair.create_from_uri("//Validator"))


def main() -> int:
    """Start the miner, flood it, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seconds", type=float, default=120)
    parser.add_argument("--rate", type=float, default=80, help="connections a second")
    parser.add_argument("--loop", choices=("uvloop", "asyncio"), default="uvloop")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as name, ProcessGroup(Path(name) / "logs") as processes:
        pid, port = miner(Path(name), processes, arguments.loop)
        found = asyncio.run(measure(pid, port, arguments.rate, arguments.seconds))
        complaints = processes.errors("miner-0").read_text()
    sys.stderr.write(complaints)
    found["tracebacks"] = complaints.count("Traceback")
    found["holds"] = (
        min(found["answered_in_flood"], found["answered_in_bodies"]) >= 0.95
        and max(found["sockets_left"], found["tracebacks"]) == 0
        and found["peak_mb"] <= 64
        and found["more_mb"] <= 8
    )
    document = {"bench": "flood", "commit": commit(), "hardware": hardware(), **vars(arguments), **found}
    sys.stdout.write(json.dumps(document, indent=2) + "\n")
    return 0 if found["holds"] else 1


def miner(folder: Path, processes: ProcessGroup, loop: str) -> tuple[int, int]:
    """Start a miner that may open FILES files; its process id and port."""
    if loop == "asyncio":
        (folder / "uvloop.py").write_text("raise ImportError")
        os.environ["PYTHONPATH"] = str(folder)
    (port,), limits = free_ports(1), resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, limits[1]))
    start_miner(processes, folder, 0, port)
    resource.setrlimit(resource.RLIMIT_NOFILE, (limits[1], limits[1]))
    while b"listening" not in processes.log("miner-0").read_bytes():
        if processes.wait("miner-0", 0.1) is not None:
            raise SystemExit(processes.last_error("miner-0"))
    return processes.pid("miner-0"), port


async def measure(pid: int, port: int, rate: float, seconds: float) -> dict[str, float]:
    """Both floods, with a request of the validator every quarter of a second."""
    async with AsyncExitStack() as held:
        flood = asyncio.create_task(connect(held, port, rate, seconds))
        in_flood = await answered(port, flood)
        await asyncio.sleep(20)
        left = sockets(pid)
    async with open_session(Limits()) as session:
        client = AxonClient(session, VALIDATOR, Address("127.0.0.1", port), Limits())
        receiver = (await client.introduce()).hotkey
    peaks = [memory(pid)["resident_mb"]]
    for _ in range(2):
        forget_peak(pid)
        with ProcessPoolExecutor(1, get_context("spawn")) as pool:
            bodies = asyncio.get_running_loop().run_in_executor(pool, send_bodies, client.address.url, receiver)
            in_bodies = await answered(port, bodies)
        peaks.append(memory(pid)["peak_mb"])
    return {
        "answered_in_flood": in_flood,
        "sockets_left": left,
        "answered_in_bodies": in_bodies,
        "peak_mb": round(peaks[1] - peaks[0], 1),
        "more_mb": round(peaks[2] - peaks[1], 1),
    }


async def answered(port: int, flood: asyncio.Future[object]) -> float:
    """Share of the validator's requests that are answered within a second, until the flood ends."""
    asked = []
    while not flood.done() or len(asked) < 4:
        asked.append(asyncio.create_task(ask(port)))
        await asyncio.sleep(0.25)
    return sum(await asyncio.gather(*asked)) / len(asked)


async def ask(port: int) -> bool:
    """Whether a miner answers a signed request on a new connection within a second."""
    async with open_session(Limits()) as session:
        client = AxonClient(session, VALIDATOR, Address("127.0.0.1", port), Limits())
        try:
            async with asyncio.timeout(1.0):
                await client.introduce()
                await client.wait("0" * 64, 0)
        except Refused as refusal:
            return refusal.reason is Reason.UNKNOWN_WORK
        except (NetworkError, TimeoutError):
            pass
    return False


async def connect(held: AsyncExitStack, port: int, rate: float, seconds: float) -> None:
    """Open connections with half a request each; `held` closes them."""
    began = time.monotonic()
    for number in range(int(rate * seconds)):
        with suppress(OSError):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            held.callback(writer.transport.abort)
            writer.write(UNFINISHED)
        await asyncio.sleep(began + number / rate - time.monotonic())


def send_bodies(url: str, receiver: str) -> None:
    """BODIES senders, for BODY_SECONDS: their headers are the validator's but for the signature."""

    async def send(session: aiohttp.ClientSession) -> None:
        while True:
            headers = VALIDATOR.headers("POST", "/v1/work", receiver=Hotkey(receiver))
            headers["X-Bittensor-Signature"] = "0x" + "ab" * 64
            with suppress(aiohttp.ClientError, ConnectionError):
                async with session.post(f"{url}/v1/work", data=bytes(1 << 20), headers=headers):
                    pass

    async def send_all() -> None:
        async with open_session(Limits()) as session:
            with suppress(TimeoutError):
                async with asyncio.timeout(BODY_SECONDS):
                    await asyncio.gather(*(send(session) for _ in range(BODIES)))

    asyncio.run(send_all())


def sockets(pid: int) -> int:
    """Connections that a process has open."""
    return sum(each.status != psutil.CONN_LISTEN for each in psutil.Process(pid).net_connections())


if __name__ == "__main__":
    sys.exit(main())
