"""The ports that others can reach: of a miner, of a validator, and of the pages with their numbers."""

import socket
import tempfile
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

import aiohttp
import pytest
import torch
from bittensor_core import Keypair

from fedgpt2.config import Dashboard, Gradient, Limits, Metrics, MinerLimits
from fedgpt2.data.embedded_corpus import SampleSource
from fedgpt2.errors import Reason, Refused
from fedgpt2.miner.answer_encoding import HonestEncoder
from fedgpt2.miner.axon import Axon
from fedgpt2.miner.corpus import RecentData
from fedgpt2.miner.job import MinerContext
from fedgpt2.miner.journal import OrderJournal
from fedgpt2.miner.metrics import MinerMetrics
from fedgpt2.miner.service import Miner
from fedgpt2.miner.trainer import Trainer
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.mirror_download import Downloader
from fedgpt2.network.link.reverse_caller import open_connection
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.identity.signing import Authenticator, Signer
from fedgpt2.reporting.dashboard.live_run import LiveRun
from fedgpt2.reporting.dashboard.server import serve
from fedgpt2.reporting.observe.observer import RunStart
from fedgpt2.training.gradient.registry import build
from tests.support.waiting import TIMEOUT

__all__ = ["OWN", "PEER", "PORTS", "STRANGER", "Port"]

OWN, PEER, STRANGER = (Signer(Keypair.create_from_uri(f"//{name}")) for name in ("Own", "Peer", "Stranger"))
CPU = torch.device("cpu")
_PATIENT = Limits(request_seconds=TIMEOUT)


@dataclass(frozen=True)
class Port:
    """An open port, an honest request that must always be answered, and the path of signed requests.

    Requests are signed for the key `OWN`; only `PEER` may send them. `said`: what the program at this port printed.
    """

    number: int
    ask: Callable[[], Awaitable[None]]
    path: str = "/"
    said: Sequence[str] = ()


@asynccontextmanager
async def _axon(request_seconds: float = TIMEOUT) -> AsyncIterator[Port]:
    """The port of a miner, which waits `request_seconds` for the body of a request."""
    said: list[str] = []
    limits = MinerLimits(request_seconds=request_seconds)
    trainer = Trainer(CPU, build(Gradient(precision="fp32"), CPU))
    context = MinerContext(OWN, RecentData(SampleSource.load()), trainer, HonestEncoder(), Downloader(limits, print))
    with tempfile.TemporaryDirectory() as folder:
        journal = OrderJournal(Path(folder))
        miner = Miner(context, journal, limits, lambda _line: None, MinerMetrics())
        callers = Authenticator(OWN.hotkey, allowed=frozenset({PEER.hotkey}), proxies=False)
        server = Server(Axon(miner, OWN, callers, limits, said.append).app(), "127.0.0.1", 0)
        await server.start()

        async def ask() -> None:
            async with open_session(_PATIENT) as session:
                client = AxonClient(session, PEER, Address("127.0.0.1", server.port, OWN.hotkey), _PATIENT)
                with pytest.raises(Refused) as refusal:
                    await client.wait("0" * 64, 0)
                assert refusal.value.reason is Reason.UNKNOWN_WORK

        try:
            yield Port(server.port, ask, "/v1/work/" + "0" * 64, said)
        finally:
            await miner.close()
            await server.stop()
            journal.close()


@asynccontextmanager
async def _validator() -> AsyncIterator[Port]:
    """The port of a validator for miners that connect themselves."""
    listener = ReverseListener(OWN.hotkey, [PEER.hotkey], proxies=False)
    address = ValidatorAddress(OWN.hotkey, "127.0.0.1", await listener.start("127.0.0.1", 0))

    async def ask() -> None:
        own = (await open_connection(PEER, address)).transport
        with await listener.connection(PEER.hotkey.lower()) as found:
            assert found.getpeername() == own.get_extra_info("sockname")
        own.close()

    try:
        yield Port(address.port, ask, "/v1/connect")
    finally:
        await listener.close()


def _reads(url: str) -> Callable[[], Awaitable[None]]:
    async def ask() -> None:
        async with aiohttp.ClientSession() as session, session.get(url) as response:
            assert response.status == 200

    return ask


@asynccontextmanager
async def _page() -> AsyncIterator[Port]:
    """The live page."""
    run = LiveRun()
    run.started(RunStart(run_dir="nowhere"))
    async with serve(run, Dashboard(0)) as address:
        yield Port(int(address.split(":")[2].strip("/")), _reads(f"{address}run"))


@asynccontextmanager
async def _metrics() -> AsyncIterator[Port]:
    """A miner's metrics."""
    with socket.create_server(("127.0.0.1", 0)) as free:
        number = free.getsockname()[1]
    async with MinerMetrics().served(Metrics(number)):
        yield Port(number, _reads(f"http://127.0.0.1:{number}/metrics"))


PORTS = {"axon": _axon, "validator": _validator, "page": _page, "metrics": _metrics}
