"""The port for miners that connect themselves, and what strangers can do to it."""

import asyncio
import gc
import socket
import ssl
from dataclasses import replace

import pytest
import trustme
from aiohttp import web
from bittensor_core import Keypair

from fedgpt2.errors import PeerError, PortInUseError, Reason, Refused, UsageError
from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.reverse_caller import open_connection, take_leave
from fedgpt2.network.link.reverse_listener import ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress, validator_address
from fedgpt2.protocol.identity.invitation_links import proof_of
from fedgpt2.protocol.identity.signing import Signer
from tests.support.waiting import TIMEOUT

SECRET = "0123456789abcdef" * 2
VALIDATOR, MINER, STRANGER = (Signer(Keypair.create_from_uri(f"//{name}")) for name in ("V", "M", "S"))


@pytest.fixture
async def listener():
    made = ReverseListener(VALIDATOR.hotkey, [MINER.hotkey], proxies=False)
    yield made
    await made.close()


@pytest.fixture
async def address(listener):
    return ValidatorAddress(VALIDATOR.hotkey, "127.0.0.1", await listener.start("127.0.0.1", 0))


async def test_the_validator_gets_the_miners_connection(listener, address):
    await answers(listener, address)


@pytest.mark.parametrize("turns", range(5))
async def test_closing_leaks_no_connection_that_is_just_arriving(listener, address, turns, recwarn):
    await asyncio.sleep(0)
    with socket.create_connection((address.host, address.port)):
        for _ in range(turns):
            await asyncio.sleep(0)
        await listener.close()
    await asyncio.sleep(0)
    gc.collect()
    assert not [each.message for each in recwarn if each.category is ResourceWarning]


async def answers(listener: ReverseListener, address: ValidatorAddress) -> None:
    """Connect as a miner, and check that the validator gets responses on this connection, also to a large request."""

    async def count(request: web.Request) -> web.Response:
        return web.Response(text=str(len(await request.read())))

    app = web.Application(client_max_size=10**7)
    app.router.add_put("/", count)
    server = Server(app, "127.0.0.1", 0)
    await server.prepare()
    closed = server.adopt(await open_connection(MINER, address))
    found = await asyncio.wait_for(listener.connection(MINER.hotkey.lower()), TIMEOUT)
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(found, b"PUT / HTTP/1.1\r\nHost: m\r\nContent-Length: 3000000\r\n\r\n" + bytes(3_000_000))
    assert (await asyncio.wait_for(loop.sock_recv(found, 1000), TIMEOUT)).endswith(b"3000000")
    found.close()
    await asyncio.wait_for(closed, TIMEOUT)
    await server.stop()


async def test_through_a_proxy_that_encrypts(listener, address, serving, tmp_path, monkeypatch):
    """The miner accepts the proxy's certificate only if it is signed by an authority that this machine trusts."""
    authority = trustme.CA()
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    authority.issue_cert("localhost").configure_cert(context)

    async def relay(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        further = await asyncio.open_connection(address.host, address.port)
        await asyncio.gather(copy(reader, further[1]), copy(further[0], writer))

    proxy = replace(address, host="localhost", port=await serving(relay, ssl=context), encrypted=True)
    with pytest.raises(ssl.SSLCertVerificationError):
        await open_connection(MINER, proxy)
    authority.cert_pem.write_to_path(tmp_path / "authority.pem")
    monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "authority.pem"))
    await answers(listener, proxy)


async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    while data := await reader.read(1 << 16):
        writer.write(data)
        await writer.drain()
    writer.close()


async def test_a_closed_connection_is_not_used(listener, address):
    (await open_connection(MINER, address)).transport.close()
    own = (await open_connection(MINER, address)).transport
    found = await asyncio.wait_for(listener.connection(MINER.hotkey.lower()), TIMEOUT)
    assert found.getpeername() == own.get_extra_info("sockname")
    found.close()
    own.close()


@pytest.mark.parametrize(
    ("signer", "changes", "reason"),
    [
        (STRANGER, {}, "unknown_caller"),
        (MINER, {"hotkey": STRANGER.hotkey}, "wrong_receiver"),
    ],
)
async def test_others_are_refused(address, signer, changes, reason):
    with pytest.raises(PeerError) as refusal:
        await open_connection(signer, replace(address, **changes))
    assert refusal.value.reason == reason


@pytest.mark.parametrize(
    "sent", [b"GET / HTTP/1.1\r\n\r\n", b"x" * 9000, b"GET /v1/connect HTTP/1.1\r\n\r\nmore", b"\r\n\r\n"]
)
async def test_garbage_gets_a_refusal(address, sent):
    reader, writer = await asyncio.open_connection(address.host, address.port)
    writer.write(sent)
    assert b"bad_message" in await asyncio.wait_for(reader.read(), TIMEOUT)
    writer.close()


@pytest.mark.parametrize(
    ("added", "reason"),
    [(b"", b"replay"), (b"X-Bittensor-Nonce: 1\r\n", b"bad_message"), (b"Via: 1.1 proxy\r\n", b"forwarded")],
)
async def test_a_request_recorded_on_the_way_is_refused(address, added, reason):
    signed = MINER.headers("GET", "/v1/connect", receiver=VALIDATOR.hotkey)
    head = "GET /v1/connect HTTP/1.1\r\n" + "".join(f"{name}: {value}\r\n" for name, value in signed.items())

    async def send(more):
        reader, writer = await asyncio.open_connection(address.host, address.port)
        writer.write(head.encode() + more + b"\r\n")
        answer = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), TIMEOUT)
        body = b"" if b" 101 " in answer else await reader.read()
        writer.close()
        return answer + body

    assert b" 101 " in await send(b"")
    assert b'"reason":"%s"' % reason in await send(added)


async def test_silent_callers_do_not_keep_a_miner_out(listener, address, monkeypatch, promised):
    monkeypatch.setattr(listener, "_most", 8)
    silent = [socket.create_connection((address.host, address.port)) for _ in range(20)]
    await asyncio.sleep(0.1)
    own = (await asyncio.wait_for(open_connection(MINER, address), promised(5))).transport
    found = await asyncio.wait_for(listener.connection(MINER.hotkey.lower()), promised(5))
    assert found.getpeername() == own.get_extra_info("sockname")
    for each in (own, found, *silent):
        each.close()


@pytest.mark.parametrize(
    ("written", "printed"),
    [
        ("example.org:8089", "example.org:8089"),
        ("[::1]:8089/a/b/", "[::1]:8089/a/b"),
        ("https://example.org", "https://example.org:443"),
        ("https://[::1]/a", "https://[::1]:443/a"),
        ("https://example.org:8443/a", "https://example.org:8443/a"),
        ("HTTPS://example.org/", "https://example.org:443"),
        ("http://example.org", "example.org:80"),
        ("http://example.org:8089/", "example.org:8089"),
        ("tcp://0.tcp.example.org:12345", "0.tcp.example.org:12345"),
    ],
)
def test_a_validators_address(written, printed):
    assert str(validator_address(f"{VALIDATOR.hotkey}@{written}")) == printed


@pytest.mark.parametrize(
    "written", ["", "https://", "tcp://example.org", "ftp://example.org", "https://example.org:0/a"]
)
def test_a_wrong_address_of_a_validator(written):
    with pytest.raises(UsageError, match="--validator"):
        validator_address(f"{VALIDATOR.hotkey}@{written}" if written else "")


async def test_a_port_in_use_is_named(address):
    other = ReverseListener(VALIDATOR.hotkey, [], proxies=False)
    with pytest.raises(PortInUseError, match=f"port {address.port} of .* choose another with --validator.port"):
        await other.start("127.0.0.1", address.port)


async def test_an_unknown_miner_comes_in_only_if_it_is_welcome(listener, address):
    guests = []

    async def welcome(guest):
        guests.append(guest)
        if guest.proof != proof_of(SECRET, VALIDATOR.hotkey, guest.hotkey):
            raise Refused(Reason.UNKNOWN_CALLER, "no link")

    with pytest.raises(PeerError, match="busy"):  # so the miner tries again
        await open_connection(STRANGER, replace(address, secret=SECRET))
    listener.welcome = welcome
    with pytest.raises(PeerError, match="no link"):
        await open_connection(STRANGER, replace(address, secret=SECRET[::-1]))
    with pytest.raises(PeerError, match="unknown_caller"):  # a secret in the path proves nothing
        await open_connection(STRANGER, replace(address, prefix=f"/{SECRET}"))
    assert not listener.serves(STRANGER.hotkey.lower())
    (await open_connection(STRANGER, replace(address, secret=SECRET))).transport.close()
    assert listener.serves(STRANGER.hotkey.lower())
    await answers(listener, address)
    assert [each.hotkey for each in guests] == [STRANGER.hotkey] * 2


async def test_only_a_miner_itself_can_take_its_leave(listener, address):
    left = []
    with listener.reporting(left.append):
        for signer in (STRANGER, MINER):
            await take_leave(signer, address)
    assert left == [MINER.hotkey]


@pytest.mark.parametrize("written", [f"fedgpt2://KEY@host:1/{SECRET}", f"KEY@host:1/{SECRET}"])
def test_an_address_shows_no_secret(written):
    address = validator_address(written.replace("KEY", VALIDATOR.hotkey))
    assert SECRET in address.secret + address.prefix
    assert SECRET not in f"{address} {address!r}"
    for wrong in (written, written.replace("KEY@", ""), written.replace("KEY", VALIDATOR.hotkey).replace(":1/", ":0/")):
        with pytest.raises(UsageError) as refusal:
            validator_address(wrong)
        assert SECRET[:8] not in str(refusal.value)
