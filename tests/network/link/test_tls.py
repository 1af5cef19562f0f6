"""Encrypted connections, in both directions of dialling, and what a machine on the way can do to them."""

import asyncio
import random
import ssl
from contextlib import AsyncExitStack
from dataclasses import replace

import pytest
import trustme

from fedgpt2.errors import PeerError
from fedgpt2.network.link.axon_address import Address
from fedgpt2.network.link.axon_client import AxonClient, InterceptedError, open_session
from fedgpt2.network.link.blobs import DIRECT_BYTES
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.reverse_caller import keep_connected
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.tls import begins_tls, server_context
from fedgpt2.network.link.validator_address import ValidatorAddress
from fedgpt2.protocol.following import FOLLOWER_PROTOCOL
from fedgpt2.protocol.identity.signing import Authenticator
from fedgpt2.validator.followers.client import ValidatorClient
from fedgpt2.validator.followers.server import FollowerPort
from tests.network.link.conftest import LIMITS, Axon, make_blob, make_incoming, signer
from tests.support.waiting import TIMEOUT

VALIDATOR, MINER = signer(1), signer(2)
ALWAYS = replace(LIMITS, request_seconds=TIMEOUT, progress_seconds=TIMEOUT, encrypt="always")
NOT_HTTP = b"HTTP/1.1 400 Bad Request\r\n\r\n"


class Middle:
    """A machine on the way, which records all bytes. `meddling`: what it does when a TLS handshake begins."""

    def __init__(self, target, meddling=None):
        self.target, self.meddling, self.seen, self.flip_at = target, meddling, bytearray(), None

    async def connect(self, reader, writer):
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", self.target)
        try:
            await asyncio.gather(self.carry(reader, far_writer, writer), self.carry(far_reader, writer, far_writer))
        finally:
            far_writer.close()

    async def carry(self, reader, writer, back):
        while data := await reader.read(1 << 16):
            if self.meddling and begins_tls(data):
                back.write(self.meddling(data))
                continue
            if self.flip_at is not None and len(self.seen) > self.flip_at:
                data, self.flip_at = data[:-1] + bytes([data[-1] ^ 1]), None
            self.seen += data
            writer.write(data)
            await writer.drain()
        writer.close()


def strip(_hello):
    return NOT_HTTP


def answer_with(context):
    def answer(hello):
        incoming, outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        incoming.write(hello)
        with pytest.raises(ssl.SSLError):  # it waits for the client, or does not understand it
            context.wrap_bio(incoming, outgoing, server_side=True).do_handshake()
        return outgoing.read()

    return answer


def ordinary_context():
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    trustme.CA().issue_cert("localhost").configure_cert(context)
    return context


@pytest.fixture(params=["dialled", "connects itself"])
async def pair(request, serving):
    """An axon, a client of it, and the machine between them."""
    axon = Axon(MINER, Authenticator(MINER.hotkey, allowed=None, proxies=False), offers_tls=True)
    server = Server(axon.app(), "127.0.0.1", 0, tls=server_context(MINER))
    listener = ReverseListener(VALIDATOR.hotkey, [MINER.hotkey], proxies=False)
    async with AsyncExitStack() as stack:
        await server.start()
        stack.push_async_callback(server.stop)
        stack.push_async_callback(listener.close)
        dialled = request.param == "dialled"
        middle = Middle(server.port if dialled else await listener.start("127.0.0.1", 0))
        port = await serving(middle.connect)
        if not dialled:
            to = ValidatorAddress(VALIDATOR.hotkey, "127.0.0.1", port)
            stack.callback(asyncio.create_task(keep_connected(server, MINER, to, lambda _line: None)).cancel)
        session = await stack.enter_async_context(open_session(ALWAYS, listener))
        address = Address("127.0.0.1", port, MINER.hotkey) if dialled else Address("", 0, MINER.hotkey)
        yield axon, AxonClient(session, VALIDATOR, address, ALWAYS), middle


async def there_and_back(axon, client, blob):
    axon.expected[blob.ref.digest] = make_incoming(blob)
    await client.put_blob(blob, 0)
    return (await client.get_blob(make_incoming(blob))).data == blob.data


@pytest.mark.slow
@pytest.mark.parametrize("offered", [True, False])
async def test_nothing_can_be_read_on_the_way_if_the_miner_offers_tls(pair, offered):
    axon, client, middle = pair
    axon.offers_tls = offered
    await client.introduce()
    for floats in (*random.Random(1).sample(range(8, 200_000), 4), DIRECT_BYTES // 3):  # noqa: S311
        blob = make_blob(floats, floats)
        assert await there_and_back(axon, client, blob)
        assert (bytes(blob.data[:16]) in middle.seen) != offered
    assert (b"/v1/blobs" in middle.seen) != offered


@pytest.mark.slow
@pytest.mark.parametrize(
    ("meddling", "cause"),
    [
        (lambda: strip, "does not carry TLS"),
        (lambda: answer_with(ordinary_context()), "certificate of its own"),
        (lambda: answer_with(server_context(signer(3))), f"that of {signer(3).hotkey}"),
    ],
    ids=["stripped", "own certificate", "own hotkey"],
)
async def test_a_proxy_that_wants_to_read_is_refused_with_the_cause(pair, meddling, cause):
    axon, client, middle = pair
    middle.meddling = meddling()
    with pytest.raises(InterceptedError, match=cause):
        await client.introduce()
    assert axon.calls == []


@pytest.mark.slow
async def test_a_changed_bit_ends_the_connection_and_the_transfer_goes_on(pair):
    (axon, client, middle), blob = pair, make_blob(500_000)
    axon.blobs[blob.ref.digest], incoming = blob, make_incoming(blob)
    await client.introduce()
    middle.flip_at = 1_000_000
    with pytest.raises(PeerError, match="cut_off"):
        await client.get_blob(incoming)
    assert (await client.get_blob(incoming)).data == blob.data


async def test_on_loopback_nothing_is_encrypted_unless_asked(axon):
    axon.offers_tls = True  # but its server has no certificate
    limits = replace(ALWAYS, encrypt="remote")
    async with open_session(limits) as session:
        client = AxonClient(session, VALIDATOR, Address("127.0.0.1", axon.port), limits)
        assert (await client.introduce()).encrypts
        assert not client.is_readable


async def test_an_older_version_of_tls_is_refused():
    server = Server(Axon(MINER, None).app(), "127.0.0.1", 0, tls=server_context(MINER))
    await server.start()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname, context.verify_mode, context.maximum_version = False, ssl.CERT_NONE, ssl.TLSVersion.TLSv1_2
    with pytest.raises((ssl.SSLError, ConnectionError)):
        await asyncio.open_connection("127.0.0.1", server.port, ssl=context)
    await server.stop()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("encrypts", "meddling", "outcome", "readable"),
    [
        (True, lambda: None, "does not lead", False),  # so the request has arrived
        (False, lambda: None, "does not lead", True),
        (True, lambda: strip, "strips the encryption", True),
        (True, lambda: answer_with(ordinary_context()), "certificate of its own", False),
    ],
    ids=["encrypted", "leader without TLS", "stripped", "own certificate"],
)
async def test_a_follower_goes_without_tls_only_if_its_leader_has_none(serving, encrypts, meddling, outcome, readable):
    follower = signer(3)
    port = FollowerPort(VALIDATOR, [follower.hotkey], lambda _line: None, encrypts=encrypts)
    server = Server(port.app, "127.0.0.1", 0, tls=port.tls)
    await server.start()
    middle = Middle(server.port, meddling())
    address = Address("127.0.0.1", await serving(middle.connect), VALIDATOR.hotkey)
    async with open_session(ALWAYS) as session:
        client = ValidatorClient(session, follower, address, ALWAYS)
        for target in (f"/v1/run/{FOLLOWER_PROTOCOL}", "/v1/history?after=0&most=1"):
            with pytest.raises(PeerError, match=outcome):
                await client.get(target)
        with pytest.raises(PeerError, match=outcome):
            await client.get_blob(make_incoming(make_blob(8)))
    await server.stop()
    assert (b"/v1/" in middle.seen) == readable
