"""A link to a miner in the same process, with the same messages and bytes as over HTTP.

The miner gets the order as JSON, and returns its answer as JSON and then the bytes of the body. Both are checked as
over HTTP, except that `verify` can accept answers without a signature, because simulated miners have no keys.
"""

from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractAsyncContextManager
from dataclasses import dataclass
from typing import Protocol

from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import Receiver
from fedgpt2.network.link.interface import IssuedOrder, Lease, ReceivedContribution, Traffic
from fedgpt2.protocol.identity.signing import Verify
from fedgpt2.protocol.identity.signing import verify as verify_signature
from fedgpt2.protocol.messages import Envelope, Kind, Message, decode, encode
from fedgpt2.types import Digest, Hotkey, WorkId

_NO_SIGNATURE = "0" * 128


@dataclass(frozen=True)
class Answer:
    """A miner's answer: its signed envelope as JSON, and a function that returns the body."""

    envelope: bytes
    body: Callable[[], Awaitable[Blob]]


class MemoryMiner(Protocol):
    """A miner in this process."""

    def work(self, order: bytes, blobs: Mapping[Digest, Blob]) -> AbstractAsyncContextManager[Answer]:
        """Return a context manager that yields the answer; the caller exits it when the body is received or refused.

        `order`: signed envelope as JSON; `blobs`: the weights and other data that the order names. Raises
        PeerError if the miner or the network fails.
        """
        ...

    def take_receipt(self, receipt: bytes) -> None:
        """Accept a message with the outcome of an order. `receipt`: its signed envelope as JSON."""
        ...

    def read_state(self, hotkey: Hotkey, digest: str, start: int, length: int) -> bytes:
        """Return up to `length` bytes of a state of the miner `hotkey`, if that `logs_states`. Raises PeerError."""
        ...


class MemoryLink:
    """Implements `link.interface.Link` for a miner in this process."""

    def __init__(
        self, worker: MemoryMiner, miner: ConnectedMiner, header_limit: int, verify: Verify = verify_signature
    ) -> None:
        """`header_limit`: maximum size of a body's JSON header in bytes; `verify` checks the miner's signatures."""
        self.miner = miner
        self._worker = worker
        self._header_limit = header_limit
        self._verify = verify
        self._held: str | None = None  # digest of the weights that the miner has
        self._pages: set[Digest] = set()  # of text that it has

    async def offer(
        self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic, lease: Lease
    ) -> ReceivedContribution:
        """Send the order; return the miner's contribution. `traffic` counts the blobs, but no messages."""
        receiver = Receiver(issued, self._header_limit, traffic, lease, self._verify)
        traffic.bytes_down += sum(ref.length for ref in issued.order.needed_state(self._held))
        self._held = issued.order.parent
        pages = {digest: await off_loop(read) for digest, read in issued.pages.items()}
        traffic.bytes_down += sum(pages[digest].ref.length for digest in pages.keys() - self._pages)
        self._pages.update(pages)
        async with self._worker.work(encode(issued.envelope), {**blobs, **pages}) as answer:
            incoming = receiver.answer(decode(answer.envelope, Envelope))
            body = await answer.body()
            for part in body.slices():
                incoming.feed(part)
            whole = await incoming.finish()
            traffic.bytes_up += whole.ref.length
            return receiver.contribution(whole)

    async def cancel(self, work_id: WorkId) -> None:
        """Do nothing, because the miner's work ends when the call of `offer` ends."""

    async def deliver(self, receipt: Envelope) -> None:
        """Give the miner a signed receipt: the outcome of its order."""
        self._worker.take_receipt(encode(receipt))

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """Return up to `length` bytes of the state of a local step."""
        return self._worker.read_state(self.miner.hotkey, digest, start, length)


def unsigned(hotkey: str, message: bytes, signature: bytes) -> bool:
    """Accept any signature; used instead of `identity.signing.verify` for miners without keys."""
    return True


def seal_unsigned(kind: Kind, message: Message, hotkey: Hotkey) -> bytes:
    """Return a message in an envelope with a signature of zeros, as JSON."""
    payload = encode(message).decode()
    return encode(Envelope(kind=kind, payload=payload, signer=hotkey, signature=_NO_SIGNATURE))
