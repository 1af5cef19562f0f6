"""Two machines with one hotkey, and one machine that restarts."""

import asyncio
from contextlib import ExitStack
from dataclasses import replace

import pytest
from aiohttp import web

from fedgpt2.network.link.http_server import Server
from fedgpt2.network.link.reverse_caller import HotkeyInUseError, keep_connected, open_connection, take_leave
from fedgpt2.network.link.reverse_listener import CONNECTIONS, ReverseListener
from fedgpt2.network.link.validator_address import ValidatorAddress
from tests.network.link.test_reverse_listener import MINER, VALIDATOR


@pytest.fixture
async def listener():
    made = ReverseListener(VALIDATOR.hotkey, [MINER.hotkey], proxies=False)
    await made.start("127.0.0.1", 0)
    yield made
    await made.close()


@pytest.fixture
def first(listener):
    return ValidatorAddress(VALIDATOR.hotkey, "127.0.0.1", listener.port, instance="first")


@pytest.fixture
async def take(listener):
    """Take some of the miner's connections, as the validator's requests do."""
    with ExitStack() as in_use:

        async def taken(count):
            for _ in range(count):
                in_use.enter_context(await listener.connection(MINER.hotkey.lower()))

        yield taken


@pytest.mark.parametrize("in_use", [0, CONNECTIONS])
async def test_the_second_machine_is_refused_and_cannot_take_leave_for_the_first(listener, first, take, in_use):
    server = Server(web.Application(), "", 0)
    await server.prepare()
    lines = asyncio.Queue()
    left = []
    working = asyncio.create_task(keep_connected(server, MINER, first, lines.put_nowait))
    await lines.get()
    await take(in_use)
    second = replace(first, instance="second")
    with listener.reporting(left.append):
        with pytest.raises(HotkeyInUseError, match=r"--wallet\.hotkey"):
            await keep_connected(server, MINER, second, lines.put_nowait)
        await take_leave(MINER, second)
    assert not left
    assert not working.done()
    (await listener.connection(MINER.hotkey.lower())).close()
    working.cancel()
    await server.stop()


@pytest.mark.parametrize("in_use", [0, CONNECTIONS])
@pytest.mark.parametrize("is_silent", [False, True])
async def test_a_restarted_miner_replaces_its_earlier_self(listener, first, take, is_silent, in_use):
    earlier = [await open_connection(MINER, first) for _ in range(CONNECTIONS)]
    await take(in_use)
    for each in () if is_silent else earlier:  # a machine that has lost its power closes nothing
        each.transport.abort()
    restarted = replace(first, instance="restarted")
    later = await asyncio.gather(*(open_connection(MINER, restarted) for _ in range(CONNECTIONS)))
    with await listener.connection(MINER.hotkey.lower()) as found:
        assert found.getpeername() in [each.transport.get_extra_info("sockname") for each in later]
    for each in (*earlier, *later):
        each.transport.abort()
