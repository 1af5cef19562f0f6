"""Real endpoints and a stand-in relay on loopback. `test_relay` runs these in a network namespace."""

import asyncio
import socket
from contextlib import suppress
from dataclasses import replace

import pytest
from aiohttp import web
from aiohttp.test_utils import TestServer

from fedgpt2.errors import NetworkError
from fedgpt2.network.link import relay as endpoint
from fedgpt2.network.link.http_server import Server, is_readable
from fedgpt2.network.link.relay import Dialler, endpoint_id
from fedgpt2.network.link.reverse_caller import keep_connected, take_leave
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.identity.invitation_links import Via
from tests.api.test_join import party, until  # noqa: F401  (a fixture)
from tests.federation.federation import free_port
from tests.internet import relay as stand_in
from tests.network.link.test_reverse_listener import MINER, STRANGER, VALIDATOR

pytestmark = pytest.mark.skipif(
    [name for _, name in socket.if_nameindex() if name.startswith(("eth", "en", "wl"))] != [],
    reason="this machine has a network",
)

KEY = bytes(range(32))


@pytest.fixture
async def url():
    async with TestServer(stand_in.application()) as server:
        yield f"http://127.0.0.1:{server.port}"


@pytest.fixture
async def listener(url):
    made = ReverseListener(VALIDATOR.hotkey, [MINER.hotkey], proxies=False)
    serving = asyncio.create_task(endpoint.serve_relayed(made, url, KEY, print))
    yield made
    serving.cancel()
    await asyncio.wait([serving])
    await made.close()


@pytest.fixture
async def dialler(url):
    made = Dialler(Via(endpoint_id(KEY), url))
    yield made
    await made.close()


@pytest.fixture
def address():
    return ValidatorAddress(VALIDATOR.hotkey, "127.0.0.1", free_port())


async def test_a_stream_carries_requests_and_is_not_taken_for_loopback(listener, dialler, address):
    async def describe(request):
        return web.Response(text=f"{len(await request.read())} {is_readable(request)}")

    app = web.Application(client_max_size=10**8)
    app.router.add_post("/", describe)
    server = Server(app, "", 0)
    await server.prepare()
    calling = asyncio.create_task(keep_connected(server, MINER, address, print, relay=dialler))
    for _ in range(20):  # more than a stranger may have
        reader, writer = await asyncio.open_connection(sock=await listener.connection(MINER.hotkey.lower()))
        writer.write(
            b"POST / HTTP/1.1\r\nHost: a\r\nConnection: close\r\nContent-Length: 1000000\r\n\r\n" + bytes(10**6)
        )
        assert (await reader.read()).endswith(b"1000000 True")
        writer.close()
    calling.cancel()
    left = []
    with listener.reporting(left.append):
        await take_leave(MINER, address, relay=dialler)
    await server.stop()
    assert left == [MINER.hotkey]


async def test_the_address_comes_first_and_then_the_relay_is_not_contacted(listener, dialler, address):
    nearby = replace(address, port=await listener.start("127.0.0.1", 0))
    server = Server(web.Application(), "", 0)
    await server.prepare()
    lines = asyncio.Queue()
    calling = asyncio.create_task(keep_connected(server, MINER, nearby, lines.put_nowait, relay=dialler))
    assert "connected, direct" in await lines.get()
    assert not dialler.has_relay
    calling.cancel()
    await server.stop()


async def test_a_stranger_is_refused_and_soon_disconnected(listener, dialler, address):
    refusals = []
    listener.refused = lambda _address, error: refusals.append(error.reason)
    lines = asyncio.Queue()
    calling = asyncio.create_task(keep_connected(None, STRANGER, address, lines.put_nowait, relay=dialler))
    assert "not among" in await lines.get()
    calling.cancel()
    assert refusals[0] == "unknown_caller"
    streams = 0
    with suppress(NetworkError, ConnectionError):
        while dialler.is_connected:
            with await dialler.connect() as stream:
                stream.send(b"junk\r\n\r\n")
                await asyncio.get_running_loop().sock_recv(stream, 100)
            streams += 1
    assert streams < 40


@pytest.mark.usefixtures("short_samples")
async def test_invite_gives_a_running_run_a_relay_which_it_keeps(party, url):  # noqa: F811
    def scene():
        party.host(share=True, address=f"127.0.0.1:{free_port()}")  # at which nothing listens
        command = party.invite("--relay", url)
        ada = party.join("Ada", command)
        party.trains_with(ada)
        until(lambda: party.seen.said("is connected, "))
        assert party.friends["Ada"].said("third party")
        party.running.stop()
        assert "third party" in party.host(share=True, address=f"127.0.0.1:{free_port()}")
        party.trains_with(ada)
        party.invite("--relay", "off")
        until(lambda: party.friends["Ada"].said("cannot connect"))
        assert "/via/" not in party.invite("--list")
        party.stack.close()

    await asyncio.to_thread(scene)
