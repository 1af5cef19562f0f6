"""Accept miners through a relay, and hand their streams to the validator's listener.

Whoever has ever seen a link can reach the endpoint, under any number of keys. So until a connection has an
authenticated stream, it is a *stranger*: it has a few streams and seconds, and all strangers together get a fixed share
of the event loop. A flood of them can delay newcomers, but not the miners that are connected.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

from fedgpt2.network.link.relay.endpoint import keep_online, open_endpoint
from fedgpt2.network.link.relay.streams import PATH_SECONDS, Tasks, as_socket, path_of
from fedgpt2.network.link.reverse import CONNECTIONS, SECONDS, ReverseListener
from fedgpt2.types import Hotkey

if TYPE_CHECKING:
    import iroh

__all__ = ["serve_relayed"]

_STRANGERS = "the relay"  # in place of their address
_STREAMS = 3 * CONNECTIONS  # open at a time, and in all for a stranger; each may be repeated with a ticket
_TURN_SECONDS = 0.05  # between two connections or streams of strangers


async def serve_relayed(listener: ReverseListener, url: str, key: bytes, say: Callable[[str], None]) -> None:
    """Wait at the relay `url` as the endpoint with the secret `key`, until cancelled. Raises SetupError."""
    tasks = Tasks()
    turn = asyncio.Lock()
    async with open_endpoint([url], key) as endpoint:
        try:
            tasks.spawn(keep_online(endpoint, url, say))
            while incoming := await endpoint.accept_next():
                tasks.spawn(_Caller(listener, turn, say).serve(incoming))
                await _take_turn(turn)
        finally:
            await tasks.close()


async def _take_turn(turn: asyncio.Lock) -> None:
    async with turn:
        await asyncio.sleep(_TURN_SECONDS)


class _Caller:
    """One QUIC connection."""

    def __init__(self, listener: ReverseListener, turn: asyncio.Lock, say: Callable[[str], None]) -> None:
        self._listener = listener
        self._turn = turn
        self._say = say
        self._tasks = Tasks()
        self._miner: Hotkey | None = None  # None: it is a stranger

    async def serve(self, incoming: "iroh.Incoming") -> None:
        """Accept streams until the connection is closed, or has been a stranger's for too long."""
        import iroh

        with suppress(iroh.IrohError, TimeoutError):
            async with asyncio.timeout(SECONDS) as limit:
                connection = await (await incoming.accept()).connect()
                try:
                    await self._accept_streams(connection, limit)
                finally:
                    connection.close(0, b"")
                    await self._tasks.close()

    async def _accept_streams(self, connection: "iroh.Connection", limit: asyncio.Timeout) -> None:
        connection.set_max_concurrent_bi_streams(_STREAMS)
        connection.set_max_concurrent_uni_streams(0)
        tries = 0
        while self._miner or tries < _STREAMS:
            stream = await connection.accept_bi()
            if not self._miner:
                tries += 1
                await _take_turn(self._turn)
            self._tasks.spawn(self._admit(connection, stream, limit))

    async def _admit(self, connection: "iroh.Connection", stream: "iroh.BiStream", limit: asyncio.Timeout) -> None:
        handshake = await self._listener.take(as_socket(stream, self._tasks), self._miner or _STRANGERS)
        await asyncio.wait([handshake])
        miner = None if handshake.cancelled() else handshake.result()
        if not miner or self._miner or limit.expired():
            return
        self._miner = miner
        limit.reschedule(None)
        said = None
        while True:
            await asyncio.sleep(PATH_SECONDS)  # first, since most connections begin relayed
            if (path := path_of(connection) or said) != said:
                self._say(f"{miner} is connected, {path}")
            said = path
