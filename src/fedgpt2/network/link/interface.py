"""`Link`, the validator's interface to one miner, and the values that pass through it.

An order is a validator's request for a gradient. A contribution is a miner's signed answer to it, followed by a body,
the encoded gradient. `DialLink` calls the miner over HTTP, `MemoryLink` reaches one in this process. Both carry the
same messages, and apply `contribution_checks` to what they receive.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Protocol

from fedgpt2.errors import PeerError
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.messages import Contribution, Envelope, Order
from fedgpt2.protocol.tensors import Layout
from fedgpt2.types import Digest, WorkId
from fedgpt2.version import __version__

SOFTWARE = f"fedgpt2 {__version__}"  # how this program names itself to its peers; only for display
USER_AGENT = SOFTWARE.replace(" ", "/")  # the same in the form of the HTTP header

Lease = Callable[[int], memoryview]  # number of bytes -> buffer for a contribution's data; may wait for the disk


@dataclass(frozen=True)
class IssuedOrder:
    """A signed order to one miner. `work_id`: SHA-256 of the order; `tokens`: number of assigned tokens."""

    miner: ConnectedMiner
    order: Order
    envelope: Envelope
    work_id: WorkId
    tokens: int
    # the pages of text that the order offers, for this miner alone; each function reads one, and blocks
    pages: Mapping[Digest, Callable[[], Blob]] = field(default_factory=dict, compare=False)
    mirror: Mirror | None = field(default=None, compare=False)  # through which this miner should get the weights

    @property
    def buffer(self) -> str:
        """Name of the buffer for the contribution: the miner's slot, and 0 or 1.

        Two buffers alternate, because the ranking may still read the previous round's. There are never more buffers
        than for `--data.max_slots` miners, however many miners come and go.
        """
        return f"{self.order.assignment.slot} {self.order.round % 2}"


@dataclass(frozen=True)
class ReceivedContribution:
    """A contribution with its complete body. Digest and tensor shapes are checked, but not the gradient's values."""

    contribution: Contribution
    layout: Layout
    data: memoryview
    header: bytes = b""  # the part of the body before `data`


@dataclass
class Traffic:
    """Bytes transferred for one order, and its times, in seconds since `began` by the validator's clock."""

    began: float = field(default_factory=time.monotonic)  # when the orders of the round were sent
    bytes_down: int = 0  # bodies and messages to the miner
    bytes_up: int = 0  # from the miner
    bytes_mirrored: int | None = None  # from the mirror to the miner; None: it was not to download any by URL
    queued: bool = False  # the order waits for its turn, because the miner works for another run
    waited: float = 0.0  # until when it did
    round_trip: float = 0.0  # seconds in which the miner first accepted the order, unless it had to wait for its turn
    sent: float = 0.0  # when the miner had the order and the weights
    described: float = 0.0  # when the miner first named `digest`
    digest: str = ""  # of the body that its latest answer names
    received: float = 0.0  # when the body was complete
    given_up: float = 0.0  # when the order failed, or the validator stopped waiting
    answered: bool = False  # a signed contribution arrived
    answer: Envelope | None = None  # the latest contribution or failure that the miner has signed for this order
    away: PeerError | None = None  # why the miner cannot be reached, while the validator waits for it to come back
    transfer: Callable[[], tuple[int, int]] = lambda: (0, 0)  # -> bytes moved and total bytes of the current transfer
    gone: Callable[[float, int], PeerError | None] = lambda _usual, _rounds: None  # see `Liveness.check`
    on_sent: Callable[[], object] = lambda: None  # called when the miner has the weights

    def note_sent(self) -> None:
        """Note that the miner has the order and the weights."""
        self.sent = self.sent or self.elapsed()
        self.on_sent()

    def elapsed(self) -> float:
        """Seconds since the orders were sent."""
        return time.monotonic() - self.began


@dataclass(frozen=True)
class OrderResult:
    """The result of one order: a received contribution or a failure.

    `answered`: a contribution arrived; if `failure` is set too, the contribution was refused for that reason.
    """

    issued: IssuedOrder
    received: ReceivedContribution | None = None
    failure: PeerError | None = None
    answered: bool = False
    traffic: Traffic = field(default_factory=Traffic)


class Link(Protocol):
    """A connection to one miner, over any transport."""

    @property
    def miner(self) -> ConnectedMiner:
        """The miner at the other end."""

    async def offer(
        self, issued: IssuedOrder, blobs: Mapping[Digest, Blob], traffic: Traffic, lease: Lease
    ) -> ReceivedContribution:
        """Send the order and what the miner lacks of `blobs` and `issued.pages`; receive its contribution.

        `lease` gives the buffer for it. Updates `traffic` meanwhile. Raises PeerError for every failure of the miner or
        the network. There is no time limit; the caller cancels the call.
        """
        ...

    async def cancel(self, work_id: WorkId) -> None:
        """Tell the miner to stop work on an order. Raises PeerError."""
        ...

    async def deliver(self, receipt: Envelope) -> None:
        """Send the miner a signed receipt: the outcome of its order. Raises PeerError."""
        ...

    async def read_state(self, digest: str, start: int, length: int) -> bytes:
        """Fetch up to `length` bytes of the state of a local step, if the miner `logs_states`. Raises PeerError."""
        ...
