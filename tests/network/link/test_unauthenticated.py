"""Connections without an authenticated caller make room for others, on both kinds of event loop."""

import asyncio
import socket

import pytest
from aiohttp import web

from fedgpt2.network.link.http_server import Server, authenticated

ASK = b"GET /%s HTTP/1.1\r\nHost: axon\r\n\r\n"


@pytest.fixture
async def port():
    """A server that keeps 4 connections of strangers; it authenticates whoever asks for /known."""

    async def known(request: web.Request) -> web.Response:
        authenticated(request)
        await asyncio.sleep(0.05)
        return web.Response(text="known")

    async def large(_: web.Request) -> web.Response:
        return web.Response(body=b"x" * (8 << 20))

    app = web.Application()
    app.add_routes([web.get("/known", known), web.get("/large", large)])
    server = Server(app, "127.0.0.1", 0, most=4)
    await server.start()
    yield server.port
    await server.stop()


@pytest.fixture
async def connect(port):
    """Opens connections, which end with the test; each begins a request."""
    writers = []

    async def start(count=1):
        opened = []
        for _ in range(count):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET /")
            writers.append(writer)
            opened.append((reader, writer))
        return opened

    yield start
    for writer in writers:
        writer.transport.abort()
    await asyncio.sleep(0.01)


async def ask(reader, writer, rest=b"known HTTP/1.1\r\nHost: axon\r\n\r\n"):
    """The answer to a request that has begun."""
    writer.write(rest)
    head = await reader.readuntil(b"\r\n\r\n")
    assert b"200 OK" in head
    return await reader.readexactly(len("known"))


async def closed(reader):
    """Whether a connection is closed without an answer; waits for it."""
    try:
        return await reader.read(1) == b""
    except ConnectionResetError:
        return True


async def test_a_flood_without_a_key_keeps_nobody_out_and_is_closed(connect):
    """Whoever has authenticated itself stays, whoever comes anew is answered."""
    (validator,) = await connect()
    asking = asyncio.ensure_future(ask(*validator))
    opened = []
    for _ in range(10):
        opened += await connect(10)
        (newcomer,) = await connect()
        assert await ask(*newcomer) == b"known"
    for reader, _ in opened[:-4]:
        assert await closed(reader)
    assert await asking == b"known"
    assert await ask(*validator, ASK % b"known") == b"known"


async def test_a_stranger_that_reads_no_answer_makes_room_too(port, connect):
    loop = asyncio.get_running_loop()
    with socket.socket() as deaf:
        deaf.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        deaf.setblocking(False)
        await loop.sock_connect(deaf, ("127.0.0.1", port))
        await loop.sock_sendall(deaf, ASK % b"large")
        await loop.sock_recv(deaf, 1)
        await connect(4)
        received = 0
        while chunk := await loop.sock_recv(deaf, 1 << 20):
            received += len(chunk)
        assert received < 8 << 20


async def test_what_strangers_send_is_limited_in_all(connect, monkeypatch):
    """Whoever sent most makes room, so that a short request gets through beside many bodies."""
    monkeypatch.setattr("fedgpt2.network.link.unauthenticated._STRANGERS_BYTES", 1000)
    short, first, second = await connect(3)
    first[1].write(b"x" * 600)
    second[1].write(b"x" * 500)
    assert await closed(first[0])
    assert not second[0].at_eof()
    assert await ask(*short) == b"known"
