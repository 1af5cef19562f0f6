"""Floods from another process, while an honest caller is served: 1,000 connections, and unknown and forged keys."""

import asyncio
import socket
from contextlib import suppress
from dataclasses import replace

import pytest

from fedgpt2.config import Limits
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from tests.support.platforms import needs_loopback_range

from .ports import OWN, PEER, PORTS, STRANGER
from .sending import attack, request

FORGED = {"X-Bittensor-Signature": "0x" + "ab" * 64}
PAGES = [pytest.param(name, marks=pytest.mark.slow(ci=False)) for name in ("page", "metrics")]  # served like the axon


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("name", ["axon", "validator", *PAGES])
async def test_unfinished_requests_make_room(name, while_serving):
    """Each of 1,000 connections sends a byte every 0.2 s; the server closes the oldest of them."""
    async with PORTS[name]() as port:
        sending = attack(port.number, [b"GET / HTTP/1.1\r\nX: "], connections=1000, rate=500, left=256, drip=0.2)
        assert await while_serving(port.ask, sending) == {0: 744}


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("name", ["axon", "validator"])
async def test_unknown_keys_are_refused(name, while_serving):
    async with PORTS[name]() as port:
        statuses = await while_serving(port.ask, attack(port.number, [request(port, "GET", STRANGER)]))
    assert statuses == {403: 500}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["axon", "validator"])
async def test_forged_signatures_are_refused(name, while_serving):
    async with PORTS[name]() as port:
        statuses = await while_serving(port.ask, attack(port.number, [request(port, "GET", PEER, **FORGED)]))
    assert statuses == {401: 500}


@pytest.mark.slow
async def test_bodies_with_a_forged_sender_are_not_read(while_serving):
    async with PORTS["axon"]() as port:
        head = request(replace(port, path="/v1/work"), "POST", PEER, b"{}", **FORGED, **{"Content-Length": 1 << 20})
        sending = attack(port.number, [head + bytes(1 << 20)], connections=200, rate=200)
        assert (await while_serving(port.ask, sending)).keys() <= {0, 401}  # 0: reset, as the body was still on its way


@pytest.mark.slow
@pytest.mark.parametrize("name", ["axon", *PAGES])
async def test_thousands_of_requests_at_once_end_the_connection(name, while_serving):
    async with PORTS[name]() as port:
        many = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n" * 10_000
        assert await while_serving(port.ask, attack(port.number, [many], connections=100, rate=100)) == {0: 100}


@needs_loopback_range
async def test_one_address_does_not_crowd_out_another():
    """Of too many silent connections, one of the address with the most is closed."""
    async with PORTS["axon"]() as port:
        server = ("127.0.0.1", port.number)
        other = socket.create_connection(server, source_address=("127.0.0.3", 0))
        many = [socket.create_connection(server, source_address=("127.0.0.2", 0)) for _ in range(400)]
        await port.ask()
        other.setblocking(False)
        with pytest.raises(BlockingIOError):  # still open
            other.recv(1)
        for each in (other, *many):
            each.close()


async def test_responses_without_requests_end_the_connection(while_serving):
    """A miner that the validator has asked once sends responses without end."""
    answer = b"HTTP/1.1 200 OK\r\nContent-Length: 19\r\n\r\n" + b'{"state":"pending"}'

    def answer_once():
        connection, _ = listening.accept()
        connection.recv(1 << 16)
        connection.sendall(answer)
        return connection

    def answer_on():
        sent = 0
        with miner, suppress(ConnectionError):
            while True:
                sent += miner.send(answer * 1000)
        return sent

    async with PORTS["axon"]() as port, open_session(Limits()) as session:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            address = Address("127.0.0.1", listening.getsockname()[1], OWN.hotkey)
            client = AxonClient(session, PEER, address, Limits())
            status, miner = await asyncio.gather(client.wait("0" * 64, 0), asyncio.to_thread(answer_once))
        assert status.state == "pending"
        assert await while_serving(port.ask, asyncio.to_thread(answer_on)) < 16 << 20
