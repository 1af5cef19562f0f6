"""A TCP relay between the validator and one miner, which can do to their bytes what bad networks do."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from typing import Literal

LOOPBACK = "127.0.0.1"


Direction = Literal["down", "up"]
"""down: from the validator to the miner; up: from the miner to the validator."""
DOWN: tuple[Direction, ...] = ("down",)
UP: tuple[Direction, ...] = ("up",)
BOTH = (*DOWN, *UP)

Alter = Callable[[bytes], Awaitable[bytes]]
"""Returns the bytes to pass on, at once or later. If it raises ConnectionError, the relay closes the connection."""

_READ_BYTES = 1 << 18


@dataclass(eq=False)
class _Connection:
    """A connection to the relay, and the one that the relay has opened for it."""

    near: asyncio.StreamWriter
    far: asyncio.StreamWriter
    forgotten: bool = False  # whether nothing is passed on any more

    def abort(self) -> None:
        """Close both connections at once."""
        self.near.transport.abort()
        self.far.transport.abort()


async def _unchanged(data: bytes) -> bytes:
    return data


class Relay:
    """Passes each connection to `port` on to another port of this machine."""

    def __init__(self, port: int, target: int, *, miner_connects: bool = False, host: str = LOOPBACK) -> None:
        """`miner_connects`: whether the miner opens the connections; otherwise the validator does. `host`: to bind."""
        self.port = port
        self._host = host
        self._target = target
        self._directions: tuple[Direction, Direction] = ("up", "down") if miner_connects else ("down", "up")
        self._alter: dict[Direction, Alter] = dict.fromkeys(BOTH, _unchanged)
        self._connections: set[_Connection] = set()
        self._server: asyncio.Server | None = None

    async def listen(self, wanted: bool) -> None:
        """Start or stop to listen; does nothing if that is already so. Open connections stay open."""
        if wanted and self._server is None:
            self._server = await asyncio.start_server(self._accept, self._host, self.port, limit=_READ_BYTES)
        elif not wanted and self._server is not None:
            self._server.close()
            self._server = None

    async def close(self) -> None:
        """Stop to listen, and close all connections."""
        await self.listen(False)
        self.cut()

    @contextmanager
    def altered(self, alter: Alter, directions: Collection[Direction] = BOTH) -> Iterator[None]:
        """Within this context, send all bytes in these directions through `alter`."""
        self._alter.update(dict.fromkeys(directions, alter))
        yield
        self._alter.update(dict.fromkeys(directions, _unchanged))

    def cut(self) -> None:
        """Close all connections."""
        for connection in self._connections:
            connection.abort()

    @contextmanager
    def forgotten(self) -> Iterator[None]:
        """Within this context, the connections open now pass nothing on, but stay open, as if one side had crashed.

        Then they are closed, as the kernel does when nobody confirms what it sends.
        """
        connections = [*self._connections]
        for connection in connections:
            connection.forgotten = True
        yield
        for connection in connections:
            connection.abort()

    async def _accept(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        try:
            far_reader, far_writer = await asyncio.open_connection(LOOPBACK, self._target, limit=_READ_BYTES)
        except (OSError, asyncio.CancelledError):  # the latter when the program ends, as below
            writer.transport.abort()
            return
        connection = _Connection(writer, far_writer)
        self._connections.add(connection)
        there, back = self._directions
        with suppress(asyncio.CancelledError):  # when the program ends; Python would log it as an error
            await asyncio.gather(
                self._pass_on(connection, reader, far_writer, there),
                self._pass_on(connection, far_reader, writer, back),
            )
        self._connections.discard(connection)

    async def _pass_on(
        self,
        connection: _Connection,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
        direction: Direction,
    ) -> None:
        """Pass on what arrives until the sender closes the connection; then close the other side, too."""
        with suppress(ConnectionError):
            while data := await reader.read(_READ_BYTES):
                altered = await self._alter[direction](data)
                if not connection.forgotten:
                    if writer.is_closing():  # uvloop would raise a RuntimeError
                        break
                    writer.write(altered)
                    await writer.drain()
        if not connection.forgotten:
            writer.close()
