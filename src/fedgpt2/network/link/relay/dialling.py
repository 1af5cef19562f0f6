"""Open streams to a validator through the relay that its link names."""

import asyncio
import socket
from contextlib import AsyncExitStack
from typing import TYPE_CHECKING

from fedgpt2.errors import NetworkError, Reason
from fedgpt2.network.link.relay.endpoint import ALPN, open_endpoint
from fedgpt2.network.link.relay.streams import Tasks, as_socket, path_of
from fedgpt2.protocol.identity.links import Via

if TYPE_CHECKING:
    import iroh

__all__ = ["Dialler"]


class Dialler:
    """One QUIC connection to a validator, which is opened when needed. Before that, nothing contacts the relay."""

    def __init__(self, via: Via) -> None:
        self.via = via
        self._closing = AsyncExitStack()
        self._tasks = Tasks()
        self._dialling = asyncio.Lock()
        self._endpoint: iroh.Endpoint | None = None
        self._connection: iroh.Connection | None = None

    @property
    def is_connected(self) -> bool:
        """Whether the QUIC connection is open."""
        return self._connection is not None and self._connection.close_reason() is None

    @property
    def path(self) -> str | None:
        """How its packets travel, "direct" or "relayed"; None if they do not."""
        return path_of(self._connection) if self._connection and self.is_connected else None

    @property
    def has_relay(self) -> bool:
        """Whether the relay has answered this machine."""
        return self._endpoint is not None and self._endpoint.addr().relay_url() is not None

    async def connect(self) -> socket.socket:
        """Return a new stream as a socket; the caller limits the time. Raises NetworkError or SetupError."""
        import iroh

        try:
            async with self._dialling:
                if self._endpoint is None:
                    self._endpoint = await self._closing.enter_async_context(open_endpoint([self.via.url]))
                if self._connection is None or not self.is_connected:
                    endpoint = iroh.EndpointId.from_bytes(bytes.fromhex(self.via.endpoint))
                    self._connection = await self._endpoint.connect(iroh.EndpointAddr(endpoint, self.via.url, []), ALPN)
            return as_socket(await self._connection.open_bi(), self._tasks)
        except iroh.IrohError as error:
            raise NetworkError(Reason.UNREACHABLE, error.message()) from error

    async def close(self) -> None:
        """Close all streams and the endpoint."""
        await self._tasks.close()
        await self._closing.aclose()
