"""Hand a QUIC stream to the rest of the program as one end of a pair of sockets.

Such a socket has no IP address, so nothing takes its peer for a program on this machine.
"""

import asyncio
import socket
from collections.abc import Coroutine
from contextlib import suppress
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    import iroh

__all__ = ["PATH_SECONDS", "Tasks", "as_socket", "path_of"]

PATH_SECONDS = 2.0  # between two looks at the path of a connection
_PIECE = 1 << 18  # most bytes of one call of the library
_GATHER_SECONDS = 0.01  # after a short read; otherwise each packet would cost a call, and a turn of the event loop


class Tasks:
    """Tasks that end by themselves, or together."""

    def __init__(self) -> None:
        self._running: set[asyncio.Task[None]] = set()

    def spawn(self, work: Coroutine[None, None, None]) -> asyncio.Task[None]:
        """Start a task."""
        task = asyncio.create_task(work)
        self._running.add(task)
        task.add_done_callback(self._running.discard)
        return task

    async def close(self) -> None:
        """Cancel all tasks, and wait for their end."""
        while self._running:
            for task in self._running:
                task.cancel()
            await asyncio.wait(self._running)


def path_of(connection: "iroh.Connection") -> str | None:
    """Return "direct" or "relayed"; None if the connection has no path at present."""
    return next(("relayed" if each.is_relay else "direct" for each in connection.paths() if each.is_selected), None)


def as_socket(stream: "iroh.BiStream", tasks: Tasks) -> socket.socket:
    """Return a non-blocking socket that is joined to `stream`. If either is closed, so is the other."""
    outer, inner = socket.socketpair()
    outer.setblocking(False)
    inner.setblocking(False)
    tasks.spawn(_splice(stream, inner)).add_done_callback(lambda _task: inner.close())
    return outer


async def _splice(stream: "iroh.BiStream", inner: socket.socket) -> None:
    import iroh

    loop = asyncio.get_running_loop()
    sending = stream.send()
    receiving = stream.recv()

    async def outward() -> None:
        with suppress(OSError, iroh.IrohError):
            while data := await loop.sock_recv(inner, _PIECE):
                await sending.write_all(data)
        with suppress(iroh.IrohError):
            await sending.finish()

    async def inward() -> None:
        with suppress(iroh.IrohError):
            while data := await receiving.read(_PIECE):
                with suppress(OSError):  # it is closed; `outward` ends once it has sent what is left
                    await loop.sock_sendall(inner, data)
                if len(data) < _PIECE:
                    await asyncio.sleep(_GATHER_SECONDS)

    directions = Tasks()
    try:
        both = [directions.spawn(outward()), directions.spawn(inward())]
        await asyncio.wait(both, return_when=asyncio.FIRST_COMPLETED)
    finally:
        await directions.close()
