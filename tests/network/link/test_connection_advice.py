"""Each failure to connect names its likely cause, and what helps."""

import asyncio
import errno
import socket
import ssl

import pytest

from fedgpt2.errors import NetworkError, Reason, Refused
from fedgpt2.network.link.connection_advice import NotAValidatorError, why_not_connected, why_not_relayed
from fedgpt2.network.link.reverse_caller import keep_connected
from fedgpt2.network.link.validator_address import ValidatorAddress
from tests.network.link.test_own_addresses import have_cards
from tests.network.link.test_reverse_listener import MINER, SECRET, VALIDATOR

SILENCE = NetworkError(Reason.TIMED_OUT, "no response within 10 s")


@pytest.mark.parametrize(
    ("error", "host", "words"),
    [
        (SILENCE, "192.168.1.2", ("private address", "--relay public")),
        (ConnectionRefusedError(), "10.1.2.3", ("private address", "--relay public")),
        (OSError(errno.EHOSTUNREACH, "No route to host"), "192.168.5.7", ("No route", "firewall", "--relay public")),
        (SILENCE, "example.org", ("router", "--relay public")),
        (ConnectionRefusedError(), "192.168.5.7", ("no run", "new link")),
        (ConnectionRefusedError(), "127.0.0.1", ("no run", "own machine")),
        (ConnectionResetError(), "example.org", ("tunnel", "resumes")),
        (socket.gaierror(), "example.org", ("example.org is unknown",)),
        (ssl.SSLError(), "example.org", ("https://",)),
        (NotAValidatorError("502"), "example.org", ("proxy", "resume")),
        (NotAValidatorError("404"), "example.org", ("404", "upgrade")),
        (Refused(Reason.FORWARDED, ""), "example.org", ("--validator.proxies",)),
        (Refused(Reason.WRONG_RECEIVER, ""), "192.168.1.2", ("another key", "new link")),
    ],
)
def test_a_failure_has_a_remedy(monkeypatch, error, host, words):
    have_cards(monkeypatch, {"eth0": "192.168.5.3"}, "eth0")
    line = why_not_connected(error, host)
    assert all(word in line for word in words)


def test_a_paused_host_on_tailscale_is_in_another_network_only_for_a_friend_without_it(monkeypatch):
    have_cards(monkeypatch, {"eth0": "192.168.5.3", "tun0": "100.70.1.2"}, "eth0")
    assert "no run listens" in why_not_connected(ConnectionRefusedError(), "100.101.3.4")
    have_cards(monkeypatch, {"eth0": "192.168.5.3"}, "eth0")
    assert "private address" in why_not_connected(SILENCE, "100.101.3.4")


def test_a_silent_relay_may_be_one_that_cannot_be_used():
    line = why_not_relayed(SILENCE, "https://relay", has_relay=False)
    assert all(word in line for word in ("proxy", "token", "authority"))


def test_a_silent_relay_is_told_from_a_silent_run():
    assert "https://relay" in why_not_relayed(SILENCE, "https://relay", has_relay=False)
    assert "paused" in why_not_relayed(SILENCE, "https://relay", has_relay=True)


async def test_a_miner_waits_while_another_run_of_its_validator_has_the_port():
    body = b'{"reason":"unknown_work","detail":"the run that listens now does not know this link"}'
    called = asyncio.Queue()

    async def refuse(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 404 Refused\r\n\r\n" + body)
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1", 0) as server:
        to = ValidatorAddress(VALIDATOR.hotkey, *server.sockets[0].getsockname(), secret=SECRET)
        calling = asyncio.create_task(keep_connected(None, MINER, to, called.put_nowait))
        line = await called.get()
        await asyncio.sleep(0.1)
        assert not calling.done()
        calling.cancel()
    assert "trying again" in line
