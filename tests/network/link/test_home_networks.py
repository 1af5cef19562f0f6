"""Names with several addresses, IPv6, WSL2 and macOS."""

import asyncio
import socket
from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from fedgpt2.config import ReversePort
from fedgpt2.network.link.ports import listen
from fedgpt2.network.link.reverse_caller import open_connection
from fedgpt2.network.link.reverse_listener import ReverseListener, keep_alive
from fedgpt2.network.link.unauthenticated import network_of
from fedgpt2.network.link.validator_address import validator_address
from fedgpt2.network.link.wsl import wsl_advice
from tests.network.link.conftest import signer
from tests.support.waiting import TIMEOUT

VALIDATOR = signer(1).hotkey
MINER = signer(2)


def has_ipv6():
    try:
        socket.create_server(("::1", 0), family=socket.AF_INET6).close()
    except OSError:
        return False
    return True


@pytest.fixture
async def listener():
    made = ReverseListener(VALIDATOR, [MINER.hotkey], proxies=False)
    yield made
    await made.close()


@pytest.fixture
def silent():
    """An address that neither accepts nor refuses, like one behind a firewall: its queue is full."""
    with ExitStack() as stack:
        server = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=1))
        for _ in range(4):
            caller = stack.enter_context(socket.socket())
            caller.setblocking(False)
            caller.connect_ex(server.getsockname())
        yield server.getsockname()


async def arrives(listener, place):
    transport = (await open_connection(MINER, validator_address(f"{VALIDATOR}@{place}"))).transport
    own_port = transport.get_extra_info("sockname")[1]
    with await asyncio.wait_for(listener.connection(MINER.hotkey.lower()), TIMEOUT) as found:
        transport.close()
        return found.getpeername()[1] == own_port


async def test_a_name_whose_first_address_is_silent(listener, silent, monkeypatch):
    port = await listener.start("127.0.0.1", 0)
    found = [(socket.AF_INET, socket.SOCK_STREAM, 0, "", address) for address in (silent, ("127.0.0.1", port))]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_name, **_kind: found)
    assert await arrives(listener, f"localhost:{port}")


@pytest.mark.skipif(not has_ipv6(), reason="this machine has no IPv6")
async def test_the_default_port_takes_both_families(listener):
    port = await listener.start(ReversePort().host, 0)
    assert await arrives(listener, f"[::1]:{port}")
    assert await arrives(listener, f"127.0.0.1:{port}")


def test_the_default_port_needs_no_ipv6(monkeypatch):
    monkeypatch.setattr(socket, "has_dualstack_ipv6", lambda: False)
    with listen(ReversePort().host, 0, "--validator.port") as listening:
        assert listening.family == socket.AF_INET


def test_one_home_counts_as_one_caller():
    assert network_of("2001:db8::1") == network_of("2001:db8::2") != network_of("2001:db8:0:1::1")
    assert network_of("192.0.2.1") == network_of("::ffff:192.0.2.1") != network_of("::ffff:192.0.2.2")


@pytest.mark.parametrize(
    ("mode", "in_wsl", "advised"),
    [("nat", True, True), ("mirrored", True, False), ("", True, True), ("", False, False)],
)
def test_a_host_behind_the_nat_of_wsl_gets_the_commands(tmp_path, monkeypatch, mode, in_wsl, advised):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.delenv("WSL_INTEROP", raising=False)
    if in_wsl:
        monkeypatch.setenv("WSL_INTEROP", str(tmp_path))
    if mode:
        (tmp_path / "wslinfo").write_text(f"#!/bin/sh\necho {mode}\n")
        (tmp_path / "wslinfo").chmod(0o755)
    assert ("connectport=8089 connectaddress=192.0.2.7" in wsl_advice("192.0.2.7", 8089, "invite")) == advised


def test_macos_probes_an_idle_connection_too(monkeypatch):
    monkeypatch.delattr(socket, "TCP_KEEPIDLE", raising=False)
    monkeypatch.setattr(socket, "TCP_KEEPALIVE", 0x10, raising=False)
    connection = Mock()
    keep_alive(connection)
    connection.setsockopt.assert_any_call(socket.IPPROTO_TCP, 0x10, 30)
