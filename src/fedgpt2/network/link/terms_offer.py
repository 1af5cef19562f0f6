"""Hand a site the terms of a run before it joins.

The site opens a connection as in `link.reverse_caller`, with the header `OFFER`. The validator begins TLS as usual,
sends one document in place of its requests, and closes the connection.
"""

import asyncio
import socket
from contextlib import suppress

from fedgpt2.errors import NetworkError, PeerError, ProtocolError, Reason
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.http_server import OpenConnection
from fedgpt2.network.link.tls import TlsTransport, Vouched, encrypt, server_context
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.types import Hotkey

OFFER = "X-Fedgpt2-Offer"
_HANDSHAKE_SECONDS = 10.0
_SECONDS = 600.0  # for the whole document, whose tokeniser may have tens of megabytes
_LENGTH_BYTES = 8  # before the document


class _Collecting(asyncio.Protocol):
    """Keeps up to `most` bytes that arrive."""

    def __init__(self, most: int) -> None:
        self.received = bytearray()
        self.ended = asyncio.Event()  # with the connection, or once all has arrived that the first bytes announce
        self._most = most

    def data_received(self, data: bytes) -> None:
        self.received += data
        if len(self.received) >= _LENGTH_BYTES + min(self.announced, self._most) or self.announced > self._most:
            self.ended.set()

    def connection_lost(self, exc: Exception | None) -> None:
        del exc
        self.ended.set()

    @property
    def announced(self) -> int:
        return int.from_bytes(self.received[:_LENGTH_BYTES], "little")


async def send_offer(connection: socket.socket, site: Hotkey, document: bytes) -> None:
    """Send `document` so that only the `site` can read it, and close the connection. The site sees any failure."""
    loop = asyncio.get_running_loop()
    with connection, suppress(PeerError, OSError, TimeoutError):
        wire, closing = await loop.connect_accepted_socket(lambda: _Collecting(0), connection)
        try:
            transport = await encrypt(wire, Vouched.by(site), _HANDSHAKE_SECONDS)
            transport.write(len(document).to_bytes(_LENGTH_BYTES, "little") + document)
            await asyncio.wait_for(closing.ended.wait(), _SECONDS)
        finally:
            wire.abort()


async def receive_offer(opened: OpenConnection, signer: Signer, most: int) -> memoryview:
    """Return the document of at most `most` bytes that arrives on a connection, and close that. Raises PeerError."""
    collecting = _Collecting(most)
    try:
        opened.transport.set_protocol(collecting)
        context = await off_loop(server_context, signer)
        TlsTransport(opened.transport, context).data_received(opened.received)
        with suppress(TimeoutError):
            await asyncio.wait_for(collecting.ended.wait(), _SECONDS)
    finally:
        opened.transport.abort()
    if collecting.announced > most:
        raise ProtocolError("the host sends no terms; ask it to update fedgpt2")
    if len(collecting.received) != _LENGTH_BYTES + collecting.announced:
        raise NetworkError(Reason.CUT_OFF, "the terms did not arrive whole")
    return memoryview(collecting.received)[_LENGTH_BYTES:]
