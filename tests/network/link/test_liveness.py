"""Over real connections, a round tells a miner that is gone from one that is slow."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial

import pytest
from aiohttp import web

from fedgpt2.config import Limits
from fedgpt2.errors import Culprit, Reason
from fedgpt2.network.link import http_link, liveness
from fedgpt2.network.link.aiohttp_internals import has_hung_up
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.reverse_caller import open_connection
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.messages import Accepted, WorkStatus, encode
from fedgpt2.run.ledger.receipts import Outbox
from fedgpt2.system.storage.buffer_pools import MemoryPool
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.miners.time_limit import WaitLimit
from tests.network.link.orders import CONNECTED, MINER, VALIDATOR, issue
from tests.support.waiting import FOREVER
from tests.validator.conftest import ScriptedLink, answer

pytestmark = pytest.mark.usefixtures("virtual_clock")


async def round_with(friend, deadline):
    """Return the failure of a miner that connects itself and handles polls by `friend`, and whether it was lost."""
    issued = issue()
    other = replace(issued, miner=ConnectedMiner("other", "there"))
    lost = []

    async def accept(request):
        return web.Response(body=encode(Accepted(work_id=issued.work_id, lacks=())))

    async def poll(request):
        await friend([each.transport for each in connections])
        return web.Response(body=encode(WorkStatus(state="pending")))

    app = web.Application()
    app.router.add_post("/v1/work", accept)
    app.router.add_get("/v1/work/{id}", poll)
    async with AsyncExitStack() as stack:
        listener = ReverseListener(VALIDATOR.hotkey, [MINER.hotkey], proxies=False)
        address = ValidatorAddress(VALIDATOR.hotkey, "127.0.0.1", await listener.start("127.0.0.1", 0))
        stack.push_async_callback(listener.close)
        server = Server(app, "127.0.0.1", 0)
        await server.prepare()
        stack.push_async_callback(server.stop)
        connections = [await open_connection(MINER, address) for _ in range(2)]
        for connection in connections:
            server.adopt(connection)

        session = await stack.enter_async_context(open_session(Limits(), listener))
        client = AxonClient(session, VALIDATOR, parse(MINER.hotkey), Limits())
        hung_up = partial(has_hung_up, session, MINER.hotkey)
        collector = Collector(VALIDATOR, Outbox(), MemoryPool().lease, print)
        stack.push_async_callback(collector.close)
        collector.connect(http_link.DialLink(client, CONNECTED, Limits(), lost.append, hung_up=hung_up))
        collector.connect(ScriptedLink(other.miner, answer))
        result, _ = await collector.collect([issued, other], {}, WaitLimit(deadline, 2))
    assert result.failure.culprit is Culprit.NETWORK
    return result.failure.reason, bool(lost)


@pytest.fixture
def short_rounds(monkeypatch):
    monkeypatch.setattr(liveness, "_LONGEST_HEARTBEAT", 0.1)
    monkeypatch.setattr(liveness, "_SHORTEST_ROUND", 0.1)
    monkeypatch.setattr(http_link, "_POLL_INTERVAL", 0.1)


async def test_closed_connections_count_at_once():
    async def killed(connections):
        for connection in connections:
            connection.abort()

    assert await round_with(killed, deadline=2.0) == (Reason.UNREACHABLE, True)


async def test_a_silent_miner_is_gone_after_two_rounds(short_rounds):
    assert await round_with(lambda _: asyncio.sleep(FOREVER), deadline=3.0) == (Reason.UNREACHABLE, True)


async def test_a_slow_miner_that_has_lost_one_connection_is_not_gone(short_rounds):
    async def slow(connections):
        connections[0].abort()

    assert await round_with(slow, deadline=1.2) == (Reason.LATE, False)
