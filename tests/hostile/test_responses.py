"""What a hostile miner can send to a validator: responses, and bodies that pretend to be larger than the model."""

import asyncio
import gzip
import socket
from contextlib import suppress

import pytest
import torch

from benchmarks.bench.worker import forget_peak, memory
from fedgpt2.config import Limits, Model
from fedgpt2.errors import PeerError, ProtocolError
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, open_session
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.training import codec
from tests.support.waiting import TIMEOUT

from .load import BODIES_MB
from .ports import OWN, PEER, PORTS

TIMES = 20


def response(body: bytes, more: bytes = b"") -> bytes:
    return b"HTTP/1.1 200 OK\r\nConnection: close\r\n%sContent-Length: %d\r\n\r\n" % (more, len(body)) + body


RESPONSES = {
    "JSON bomb": (response(b"[" + b"{}," * 349_000 + b"{}]"), "bad_message"),
    "gzip bomb": (response(gzip.compress(bytes(16 << 20)), b"Content-Encoding: gzip\r\n"), "bad_message"),
    "oversize": (response(bytes(2 << 20)), "too_large"),
    "truncated": (response(bytes(1 << 20))[:-9], "cut_off"),
    "two lengths": (response(b"{}", b"Content-Length: 3\r\n"), "bad_message"),
    "header bomb": (b"HTTP/1.1 200 OK\r\n" + b"X: y\r\n" * 100_000, "bad_message"),
}


@pytest.mark.slow
@pytest.mark.parametrize("case", RESPONSES)
async def test_a_hostile_response_is_refused(case, while_serving):
    sent, reason = RESPONSES[case]

    def answer() -> None:
        for _ in range(TIMES):
            connection, _ = listening.accept()
            with connection, suppress(ConnectionError):
                connection.recv(1 << 16)
                connection.sendall(sent)

    async def ask() -> None:
        for _ in range(TIMES):
            with pytest.raises(PeerError) as caught:
                await client.wait("0" * 64, 0)
            assert caught.value.reason == reason

    async with PORTS["axon"]() as port, open_session(Limits()) as session:
        with socket.create_server(("127.0.0.1", 0)) as listening:
            listening.settimeout(TIMEOUT)
            address = Address("127.0.0.1", listening.getsockname()[1], OWN.hotkey)
            client = AxonClient(session, PEER, address, Limits())
            await while_serving(port.ask, asyncio.gather(ask(), asyncio.to_thread(answer)))


@pytest.mark.slow
@pytest.mark.parametrize("name", codec.CODECS.names)
def test_a_body_decodes_to_no_more_than_the_model(name):
    """The receiver takes the sizes from the model; a header with others is refused before memory is allocated."""
    which, schema = codec.CODECS[name], Model("nano").shape.schema()
    count = codec.decoded_bytes(schema) // 4
    body = which.encode(schema, torch.ones(count))
    header, data = body.header[PREFIX:], memoryview(bytearray(body.data))

    forget_peak()
    base = memory()["resident_mb"]
    with pytest.raises(ProtocolError):
        which.open(header.replace(b'"shape":[', b'"shape":[9'), schema, len(data))
    codec.decode(which, which.open(header, schema, len(data)), data, lambda: torch.empty(count))
    assert memory()["peak_mb"] - base <= BODIES_MB
