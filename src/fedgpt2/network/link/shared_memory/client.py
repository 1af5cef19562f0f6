"""The validator's side of shared memory: send weights to the miners on its machine, and fetch their gradients."""

import asyncio
import threading
from collections.abc import Callable
from functools import cache

from fedgpt2.errors import PeerError, ProtocolError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.shared_memory.bodies import SharedBody, SharedScratch, fallback_line
from fedgpt2.network.link.shared_memory.channel import Channel, connect
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.shared_memory import HELLO_REQUEST, Copied, Gradient, Hello, Note, Reply, Weights
from fedgpt2.types import Hotkey, WorkId


class SharedMemory:
    """A validator's segment, and its connections to the miners that read it."""

    def __init__(self, signer: Signer, notice: Callable[[str], None], reply_seconds: float) -> None:
        """`notice` prints a line; `reply_seconds`: the longest wait for a miner's reply."""
        loop = asyncio.get_running_loop()

        def say(line: str) -> None:
            loop.call_soon_threadsafe(notice, line)

        self.say_once = cache(say)
        self.signer = signer
        self.reply_seconds = reply_seconds
        self.clients: dict[Hotkey, SharedClient] = {}
        self._weights = SharedScratch(self.say_once)
        self._held: dict[str, SharedBody | None] = {}  # the content of `_weights`, by its digest
        self._writing = threading.Lock()

    def client(self, miner: Hotkey, port: int) -> "SharedClient":
        """Return a new client for the miner at a loopback `port`; it replaces that miner's earlier one."""
        if miner in self.clients:
            self.clients[miner].close()
        self.clients[miner] = SharedClient(self, miner, port)
        return self.clients[miner]

    def share(self, weights: Blob) -> SharedBody | None:
        """Copy the weights to a segment, once for all miners; None if there is no segment. Blocking."""
        digest = weights.ref.digest
        with self._writing:
            if digest not in self._held:
                self._held = {digest: self._weights.share(weights.ref.codec, weights.header, weights.data)}
            return self._held[digest]

    def close(self) -> None:
        """Close all connections."""
        for client in self.clients.values():
            client.close()


class SharedClient:
    """The connection to one miner. No method raises an error: where one fails, the caller uses HTTP."""

    def __init__(self, memory: SharedMemory, miner: Hotkey, port: int) -> None:
        self._memory = memory
        self._miner = miner
        self._port = port
        self._channel: Channel | None = None
        self._reply: asyncio.Future[bool] | None = None
        self._gradients: dict[str, SharedBody] = {}  # only the latest, by its order

    @property
    def is_open(self) -> bool:
        """Whether the miner is connected."""
        return self._channel is not None and not self._channel.closed.done()

    async def open(self) -> None:
        """Connect, unless the miner is connected. If that fails, the operator is told why, once."""
        if self.is_open:
            return
        try:
            self._channel = Channel(connect(self._miner, self._port), self._handle)
        except OSError as error:
            self._memory.say_once(f"port {self._port}: {fallback_line(error)}")
            return
        self._channel.closed.add_done_callback(lambda _closed: self._gradients.clear())
        await self._request(Hello(self._memory.signer.headers(*HELLO_REQUEST, receiver=self._miner)))

    def close(self) -> None:
        """Disconnect."""
        if self._channel is not None:
            self._channel.close()

    async def put(self, weights: Blob) -> bool:
        """Send the complete weights of the current order; return whether the miner has copied and verified them."""
        shared = await off_loop(self._memory.share, weights) if self.is_open else None
        return shared is not None and await self._request(Weights(weights.ref.digest, shared.body), shared)

    async def get(self, work_id: WorkId, incoming: Incoming) -> Blob | None:
        """Copy the answer to an order, and check the copy's digest; None if the segment does not hold that blob."""
        channel = self._channel
        if channel is None:
            return None
        channel.poll()  # the announcement left before the signed answer, but may not have been read
        if (shared := self._gradients.get(work_id)) is None:
            return None
        try:
            blob = await shared.copy_to(incoming, at_once=len(self._memory.clients))
        except PeerError:
            self._memory.say_once(f"port {self._port}: a shared gradient was not the signed one; asking over HTTP")
            self._gradients.clear()
            incoming.restart()
            return None
        channel.send(Copied(blob.ref.digest))
        return blob

    async def _request(self, note: Note, shared: SharedBody | None = None) -> bool:
        channel = self._channel
        if channel is None:
            return False
        reply = self._reply = asyncio.get_running_loop().create_future()
        try:
            if channel.send(note, shared):
                seconds = self._memory.reply_seconds
                await asyncio.wait({reply, channel.closed}, timeout=seconds, return_when=asyncio.FIRST_COMPLETED)
        finally:
            if not reply.done():
                channel.close()  # a late reply would be taken for that to the next request
        return reply.done() and bool(reply.result())

    def _handle(self, note: Note, shared: SharedBody | None) -> None:
        if isinstance(note, Gradient) and shared is not None:
            self._gradients = {note.work_id: shared}
        elif isinstance(note, Reply) and self._reply is not None and not self._reply.done():
            self._reply.set_result(note.accepted)
        else:
            raise ProtocolError(f"unexpected {type(note).__name__}")
