"""Check a miner's contribution while it arrives, and decide whose fault a failure is.

Every link uses a `Receiver`. It checks the signed answer against the order before the body is received, then the body's
header against the names and shapes of the model's tensors, and the digest when the body is complete.

The miner is at fault (`MinerFault`) only for what it signed: an answer to the order that breaks the order's rules, a
wrong body that has the signed digest, or a message that the work failed. `culprit` decides the other cases.
"""

from functools import partial

from fedgpt2.errors import Culprit, MinerFault, PeerError, ProtocolError, Reason, Refused
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Blob, Incoming
from fedgpt2.network.link.interface import IssuedOrder, Lease, ReceivedContribution, Traffic
from fedgpt2.protocol.identity.signing import Verify, open_envelope
from fedgpt2.protocol.identity.signing import verify as verify_signature
from fedgpt2.protocol.messages import BlobRef, Contribution, Envelope, Failure, Order
from fedgpt2.protocol.tensors import PREFIX, Layout
from fedgpt2.protocol.work_log import without_log
from fedgpt2.training import codec
from fedgpt2.training.algorithms import algorithm_of_order
from fedgpt2.types import WorkId

# Reasons in a signed failure that do not prove the miner's fault. The order was cancelled by another program with this
# validator's key; the miner's time, which includes slow transfers, was up before the validator's; or the text cannot be
# downloaded.
_EXCUSED = (Reason.CANCELLED, Reason.LATE, Reason.TIMED_OUT, Reason.DATA_UNAVAILABLE)
_IMPLAUSIBLE = (Reason.BUSY, Reason.UNREACHABLE)  # a miner that has accepted an order cannot fail for these reasons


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


def culprit(failure: PeerError) -> Culprit:
    """Return the side at fault. A miner is blamed only for what it signed; the network may have changed the rest."""
    unproven = failure.culprit is Culprit.MINER and not isinstance(failure, MinerFault)
    return Culprit.NETWORK if unproven else failure.culprit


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
