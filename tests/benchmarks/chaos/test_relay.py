"""What each fault of a link does to connections through the relay."""

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import suppress

import pytest

from benchmarks.chaos.faults import LINK
from benchmarks.chaos.relay import Relay
from fedgpt2.system.free_ports import free_ports
from tests.support.waiting import TIMEOUT

pytestmark = pytest.mark.usefixtures("virtual_clock")

SHORT = 0.2  # seconds; bytes that have not arrived by then are held back


class Caller:
    """A validator's connection, through the relay, to a miner that sends back what it receives."""

    def __init__(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._reader, self._writer = reader, writer

    async def close(self) -> None:
        """Close the connection."""
        self._writer.close()
        with suppress(ConnectionError):
            await self._writer.wait_closed()

    async def ask(self, seconds: float = TIMEOUT, sent: bytes = b"abcdef") -> bytes | None:
        """Send bytes; return the response, which is empty if the connection was closed, or None if none came."""
        self._writer.write(sent)
        return await self.response(seconds)

    async def response(self, seconds: float = TIMEOUT) -> bytes | None:
        """The next response, as for `ask`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(seconds):
                try:
                    return await self._reader.read(100)
                except ConnectionError:
                    return b""
        return None


Call = Callable[[], Awaitable[Caller]]


@pytest.fixture
async def relay() -> AsyncIterator[Relay]:
    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(ConnectionError):
            while data := await reader.read(100):
                writer.write(data)
        writer.close()

    port, target = free_ports(2)
    async with await asyncio.start_server(echo, "127.0.0.1", target):
        relay = Relay(port, target)
        await relay.listen(True)
        yield relay
        await relay.listen(False)
        relay.cut()
        await asyncio.sleep(SHORT)  # until both ends of all connections are closed


@pytest.fixture
async def call(relay: Relay) -> AsyncIterator[Call]:
    """A function that opens a connection."""
    callers: list[Caller] = []

    async def connect() -> Caller:
        callers.append(Caller(*await asyncio.open_connection("127.0.0.1", relay.port)))
        return callers[-1]

    yield connect
    for caller in callers:
        await caller.close()


@pytest.mark.parametrize("fault", [name for name in LINK if name.startswith("partition")])
async def test_a_partition_delays_all_bytes_until_it_ends(relay: Relay, call: Call, fault: str) -> None:
    caller = await call()
    with LINK[fault](relay):
        assert await caller.ask(SHORT) is None
    assert await caller.response() == b"abcdef"


async def test_cut_connections_are_closed(relay: Relay, call: Call) -> None:
    caller = await call()
    assert await caller.ask() == b"abcdef"
    with LINK["cut connections"](relay):
        assert await caller.response() == b""
        assert await (await call()).ask() == b"abcdef"


async def test_half_open_connections_are_silent_until_the_fault_ends(relay: Relay, call: Call) -> None:
    caller = await call()
    assert await caller.ask() == b"abcdef"
    with LINK["half-open connections"](relay):
        assert await (await call()).ask() == b"abcdef"
        assert await caller.ask(SHORT) is None
    assert await caller.response() == b""


async def test_a_bit_is_flipped_now_and_then(relay: Relay, call: Call) -> None:
    caller = await call()
    with LINK["flipped bits"](relay):
        answers = {await caller.ask() for _ in range(4)}
    assert answers == {b"abcdef", b"abceef"}
    assert await caller.ask() == b"abcdef"


async def test_some_responses_are_lost(relay: Relay, call: Call) -> None:
    with LINK["lost responses"](relay):
        callers = [await call() for _ in range(4)]
        answers = [await caller.ask() for caller in callers]
    assert sorted(filter(None, answers)) == [b"abcdef"] * 3


@pytest.mark.parametrize(("fault", "size", "least"), [("delay", 6, 1.0), ("slow link", 20_000, 0.2)])
async def test_a_slow_link_takes_its_time(relay: Relay, call: Call, fault: str, size: int, least: float) -> None:
    caller = await call()
    with LINK[fault](relay):
        began = time.monotonic()
        assert await caller.ask(sent=bytes(size))
        assert time.monotonic() - began >= least


async def test_nothing_listens_for_a_program_that_has_ended(relay: Relay, call: Call) -> None:
    await relay.listen(False)
    with pytest.raises(ConnectionRefusedError):
        await call()
    await relay.listen(True)
    assert await (await call()).ask() == b"abcdef"
