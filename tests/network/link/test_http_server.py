"""The listening socket: its real port, its failures in one line, and an end that does not wait."""

import asyncio
import socket
import time

import pytest
from aiohttp import web

from fedgpt2.errors import PortInUseError, SetupError
from fedgpt2.network.link.http_server import Server

pytestmark = pytest.mark.usefixtures("virtual_clock")


async def test_port_zero_takes_a_free_port(axon, connect):
    assert axon.port > 0
    assert (await connect(axon.port).introduce()).hotkey == axon.signer.hotkey


async def test_a_port_in_use_is_said_in_one_line(axon):
    with pytest.raises(PortInUseError, match=f"port {axon.port} of 127.0.0.1 is in use"):
        await Server(web.Application(), "127.0.0.1", axon.port).start()


async def test_an_address_that_is_not_ours_is_said_in_one_line():
    server = Server(web.Application(), "192.0.2.1", 8091)
    assert server.port == 8091
    with pytest.raises(SetupError, match=r"cannot listen on 192\.0\.2\.1:8091"):
        await server.start()


async def test_a_caller_that_reads_no_answers_is_cut_off(axon, monkeypatch):
    monkeypatch.setattr("fedgpt2.network.link.http_bodies._RESPONSE_SECONDS", 0.3)
    with socket.socket() as caller:
        caller.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        caller.setblocking(False)
        loop = asyncio.get_running_loop()
        await loop.sock_connect(caller, ("127.0.0.1", axon.port))
        asks = b"GET /v1/work/1 HTTP/1.1\r\nHost: axon\r\n\r\n" * 200  # refused, for it is not signed

        async def ask_on() -> None:
            while True:
                await loop.sock_sendall(caller, asks)

        with pytest.raises(ConnectionError):
            await asyncio.wait_for(ask_on(), 20)


async def test_stopping_does_not_wait_for_a_long_request():
    async def slow(_: web.Request) -> web.Response:
        await asyncio.sleep(60)
        return web.Response()

    app = web.Application()
    app.add_routes([web.get("/", slow)])
    server = Server(app, "127.0.0.1", 0)
    await server.start()
    _, writer = await asyncio.open_connection("127.0.0.1", server.port)
    writer.write(b"GET / HTTP/1.1\r\nHost: axon\r\n\r\n")
    await asyncio.sleep(0.1)
    began = time.monotonic()
    await server.stop()
    assert time.monotonic() - began < 3.0
    writer.close()
