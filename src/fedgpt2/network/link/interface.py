"""`Link`, the validator's interface to one miner, and `Receiver`, which checks a contribution while it arrives.

An order is a validator's request for a gradient. A contribution is a miner's signed answer to it, followed by a body,
the encoded gradient. `DialLink` calls the miner over HTTP, `MemoryLink` reaches one in this process. Both carry the
same messages and use a `Receiver`. It checks the signed answer against the order before the body is received, then the
body's header against the names and shapes of the model's tensors, and the digest when the body is complete.

This module decides whose fault a failure is. The miner is at fault (`MinerFault`) only for what it signed: an answer to
the order that breaks the order's rules, a wrong body that has the signed digest, or a message that the work failed.
`culprit` decides the other cases.
"""

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Protocol

from fedgpt2.errors import Culprit, MinerFault, PeerError, ProtocolError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.identity.signing import Verify, open_envelope
from fedgpt2.protocol.identity.signing import verify as verify_signature
from fedgpt2.protocol.messages import BlobRef, Contribution, Envelope, Failure, Order
from fedgpt2.protocol.tensors import PREFIX, Layout
from fedgpt2.protocol.work_log import without_log
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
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


# Reasons in a signed failure that do not prove the miner's fault. The order was cancelled by another program with this
# validator's key; the miner's time, which includes slow transfers, was up before the validator's; or the text cannot be
# downloaded.
_EXCUSED = (Reason.CANCELLED, Reason.LATE, Reason.TIMED_OUT, Reason.DATA_UNAVAILABLE)
_IMPLAUSIBLE = (Reason.BUSY, Reason.UNREACHABLE)  # a miner that has accepted an order cannot fail for these reasons


def culprit(failure: PeerError) -> Culprit:
    """Return the side at fault. A miner is blamed only for what it signed; the network may have changed the rest."""
    unproven = failure.culprit is Culprit.MINER and not isinstance(failure, MinerFault)
    return Culprit.NETWORK if unproven else failure.culprit


class Receiver:
    """Receives the answer to one order. After a broken connection, it keeps the bytes received and gets the rest."""

    def __init__(
        self,
        issued: IssuedOrder,
        header_limit: int,
        traffic: Traffic,
        lease: Lease,
        verify: Verify = verify_signature,
    ) -> None:
        """`header_limit`: maximum size of the body's JSON header in bytes; `lease` returns a buffer for the data."""
        self.issued = issued
        self.traffic = traffic
        self._header_limit = header_limit
        self._lease = lease
        self._verify = verify
        self._contribution: Contribution | None = None
        self._incoming: Incoming | None = None
        self._layout: Layout | None = None
        self._bad_header: PeerError | None = None  # error in the body's header; raised once the digest is checked
        self._buffer = memoryview(b"")

    @property
    def have(self) -> int:
        """Bytes of the body that have arrived."""
        return self._incoming.have if self._incoming else 0

    def answer(self, envelope: Envelope) -> Incoming:
        """Check a signed answer; returns the `Incoming` for its body. Bytes of this body that arrived earlier are kept.

        Raises MinerFault for a signed failure or an invalid contribution; Refused or ProtocolError for an invalid
        envelope, an answer to another order, or an order that was cancelled.
        """
        traffic, before = self.traffic, self._incoming
        self._contribution = self._open(envelope)
        blob = self._contribution.blob
        if traffic.digest != blob.digest:  # if two bodies are equal, only the first announced is admitted
            traffic.digest, traffic.described = blob.digest, traffic.elapsed()
        if before is None or before.ref != blob:
            open_data = partial(self._open_data, blob)
            self._incoming = before = Incoming(blob, header_limit=self._header_limit, open_data=open_data)
        traffic.transfer = lambda: (self.have, blob.length)
        return before

    async def reserve(self) -> None:
        """Get a buffer for the body, in a thread: the buffer may be a memory-mapped file, which takes time to create.

        It has room for the longest body that the order allows, but at most for the decoded gradient.
        """
        if not (self._buffer.nbytes or self.issued.order.is_question):
            order = self.issued.order
            size = min(order.caps.answer_bytes, codec.decoded_bytes(order.model.schema()))
            self._buffer = await off_loop(self._lease, size)

    def contribution(self, body: Blob) -> ReceivedContribution:
        """Return the contribution with its complete `body`. Raises MinerFault if the body's header was wrong."""
        if self._bad_header is not None:
            raise MinerFault(self._bad_header.reason, self._bad_header.detail)
        if self._contribution is None or self._layout is None:
            raise ProtocolError("body without a header")
        self.traffic.received = self.traffic.elapsed()
        return ReceivedContribution(self._contribution, self._layout, body.data, body.header)

    def _open(self, envelope: Envelope) -> Contribution:
        issued, miner = self.issued, self.issued.miner.hotkey
        if envelope.kind == "failure":
            failure = open_envelope(envelope, "failure", Failure, signer=miner, verify=self._verify)
            self.traffic.answer = envelope if failure.work_id == issued.work_id else self.traffic.answer
            raise _failure(failure, issued)
        contribution = open_envelope(envelope, "contribution", Contribution, signer=miner, verify=self._verify)
        self.traffic.answered = True
        self.traffic.answer = envelope if contribution.work_id == issued.work_id else self.traffic.answer
        check_contribution(issued.order, issued.work_id, contribution, self._header_limit)
        return contribution

    def _open_data(self, blob: BlobRef, header: bytes) -> memoryview:
        """Check that the header describes exactly the ordered gradient; returns the buffer for the data.

        After a wrong header the data is still received, because only the digest of the whole body proves who sent it.
        """
        if self.issued.order.is_question:
            self._layout = Layout("U8", {}, blob.length)
            return memoryview(bytearray(blob.length))
        data_bytes, self._bad_header = blob.length - PREFIX - len(header), None
        try:
            which = codec.get(blob.codec, "gradient")
            self._layout = which.open(without_log(header), self.issued.order.model.schema(), data_bytes)
        except ProtocolError as error:
            self._bad_header = error
        return self._buffer[:data_bytes] if self._buffer.nbytes >= data_bytes else self._lease(data_bytes)


def check_contribution(order: Order, work_id: WorkId, contribution: Contribution, header_limit: int) -> None:
    """Check a contribution. Raises Refused if it answers another order, MinerFault if it does not fit `order`."""
    if (contribution.run_id, contribution.round, contribution.work_id) != (order.run_id, order.round, work_id):
        raise _another_order(contribution.round)
    if (contribution.sender, contribution.receiver) != (order.receiver, order.sender):
        raise _refused(Reason.WRONG_RECEIVER, "names another sender or receiver")
    if contribution.parent != order.parent:
        raise _refused(Reason.WRONG_PARENT, f"gradient at model {contribution.parent[:12]}, not {order.parent[:12]}")
    blob = contribution.blob
    if blob.codec not in order.answer_codecs:
        raise _refused(Reason.UNSUPPORTED_CODEC, f"codec {blob.codec[:40]!r} was not offered")
    if blob.base is not None:
        raise _refused(Reason.UNSUPPORTED_CODEC, "a gradient has no base")
    if blob.length > order.caps.answer_bytes:
        raise _refused(Reason.TOO_LARGE, f"{blob.length} bytes, the cap is {order.caps.answer_bytes}")
    if order.is_question:
        return
    least, most = codec.get(blob.codec, "gradient").size_bounds(order.model.schema())
    if not least + PREFIX < blob.length <= most + PREFIX + header_limit:
        raise _refused(Reason.WRONG_LENGTH, f"{blob.length} bytes, {blob.codec} takes {least} to {most} and a header")


def _failure(failure: Failure, issued: IssuedOrder) -> Refused:
    """Return the exception for a signed failure: a MinerFault, unless it is for another order or in `_EXCUSED`.

    An unknown or impossible reason becomes compute_failed.
    """
    if failure.work_id != issued.work_id:
        return _another_order(failure.round)
    detail = f"the miner says: {failure.detail}"
    trains = not algorithm_of_order(issued.order).is_gradient
    diverged = trains and failure.reason == Reason.NON_FINITE  # by the validator's learning rate
    if failure.reason in _EXCUSED or diverged:
        return Refused(Reason(failure.reason), detail)
    known = failure.reason in set(Reason) - {*_IMPLAUSIBLE}
    return MinerFault(Reason(failure.reason) if known else Reason.COMPUTE_FAILED, detail)


def _another_order(number: int) -> Refused:
    """Exception for an answer to another order. No miner is at fault: anyone on the way can repeat an old answer."""
    return Refused(Reason.WRONG_ORDER, f"answers round {number}, not this order", Culprit.NETWORK)


def _refused(reason: Reason, detail: str) -> MinerFault:
    return MinerFault(reason, detail)
