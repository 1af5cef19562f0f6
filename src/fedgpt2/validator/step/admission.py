"""Admission: check the contributions of a round. Each is a signed message and then a body, the encoded gradient.

What a hostile miner could send, and what stops it:

    another miner's answer, an old one, or one for other weights   link.base.check_contribution, before the body arrives
    an announced body longer than the order's `caps.answer_bytes`  link.base.check_contribution, before the body arrives
    a body longer than announced                                   link.blobs, while receiving
    wrong tensor names, shapes or dtypes                           link.base.Receiver, from the body's header
    a body that does not match its signed BLAKE3 digest            link.blobs, while receiving
    no work log, or one of the wrong length or form                protocol.work_log.read_log, protocol.step_log
    NaN, Inf, a huge norm                                          check_values
    the same body from two miners                                  admit
    a copy of another miner's gradient in a finer codec            admit rounds it, so that aggregation sees the copy
    an answer after the deadline                                   collector: the round does not wait for it
"""

import math
from collections.abc import Callable, Collection, Sequence
from dataclasses import dataclass

import torch
from torch import Tensor

from fedgpt2.config import Limits
from fedgpt2.errors import MinerFault, PeerError, Reason
from fedgpt2.model.flat_state import FlatState
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, ReceivedContribution
from fedgpt2.protocol.round_record import Status
from fedgpt2.protocol.step_log import read_steps
from fedgpt2.protocol.streaming import Fragment
from fedgpt2.protocol.work_log import read_log
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training import codec
from fedgpt2.training.codec.fragments import FragmentCodec
from fedgpt2.types import Digest, Hotkey, Schema
from fedgpt2.validator.admitted_gradient import AdmittedGradient
from fedgpt2.validator.aggregation.sparse import Row, Sparse
from fedgpt2.validator.step.device_memory import Lease, RoundMemory

_MOST_SPARSE = 2**31 - 1  # parameters of a model whose positions fit into int32


@dataclass(frozen=True)
class AdmissionResult:
    """The result of an order (a request to one miner) after the checks: either a gradient or a failure."""

    result: OrderResult
    failure: PeerError | None = None
    gradient: AdmittedGradient | None = None

    @property
    def status(self) -> Status:
        """`admitted`; `refused`: a contribution arrived but was not accepted; `failed`: no contribution arrived."""
        if self.gradient is not None:
            return "admitted"
        return "refused" if self.result.answered else "failed"


def check_values(values: FlatState | Sparse, largest_norm: float) -> float:
    """Return the norm of a gradient. Raises MinerFault: non_finite for NaN or Inf, norm_bound above `largest_norm`.

    The norm is computed so that squares cannot overflow. So it is finite if and only if all values are.
    """
    norm = values.norm()
    if not math.isfinite(norm):
        raise MinerFault(Reason.NON_FINITE, "holds NaN or Inf")
    if norm > largest_norm:
        raise MinerFault(Reason.NORM_BOUND, f"norm {norm:.3g}, the bound is {largest_norm:g}")
    return norm


@one_at_a_time()
def admit(
    results: Sequence[OrderResult],
    limits: Limits,
    lease: Lease,
    distrusted: Collection[Hotkey] = (),
    *,
    rows: Callable[[int], Tensor | None] = lambda _index: None,
) -> list[AdmissionResult]:
    """Admit or refuse the result of each order. If bodies are equal, only the one whose message came first is admitted.

    Values in a substitute codec are rounded to the run's, the first of the order's `answer_codecs`.
    `distrusted`: miners with bad audits, which come last: they may have computed the gradient of another miner, whose
    text is no secret. `rows` and `lease` give the memory for the gradients, see `RoundMemory`.
    """
    seen: set[Digest] = set()
    memory = RoundMemory(rows, lease)
    order = sorted(
        range(len(results)),
        key=lambda i: (results[i].issued.miner.hotkey in distrusted, results[i].traffic.described),
    )
    judged = {i: _judge(results[i], limits, seen, memory) for i in order}
    return [judged[i] for i in range(len(results))]


def _judge(result: OrderResult, limits: Limits, seen: set[Digest], memory: RoundMemory) -> AdmissionResult:
    if result.received is None:
        return AdmissionResult(result, result.failure)
    issued, received = result.issued, result.received
    digest = Digest(received.contribution.blob.digest)
    try:
        log = read_log(issued.order, received.header)
        steps = read_steps(issued.order, received.header, log)
        values, norm = _checked(issued, received, limits.gradient_norm, memory)
        if digest in seen:
            raise MinerFault(Reason.DUPLICATE, "the same body as another miner's")
    except PeerError as failure:  # the body has the digest that the miner signed
        return AdmissionResult(result, MinerFault(failure.reason, failure.detail))
    seen.add(digest)
    kept = memory.keep(values, Fragment.named(received.contribution.blob.codec))
    return AdmissionResult(result, gradient=AdmittedGradient(issued, digest, kept, norm, log, steps))


def _checked(
    issued: IssuedOrder, received: ReceivedContribution, largest_norm: float, memory: RoundMemory
) -> tuple[Row, float]:
    """Decode a gradient and return it with its norm. Raises PeerError if the body is invalid or `check_values` does."""
    schema, name, usual = issued.order.model.schema(), received.contribution.blob.codec, issued.order.answer_codecs[0]
    size = codec.decoded_bytes(schema) // 4
    if name == usual and size <= _MOST_SPARSE and (which := FragmentCodec.named(name)):
        positions, sent = which.entries(schema, received.layout, received.data, memory.device())
        sparse = Sparse(positions.int(), sent.contiguous(), size)
        return sparse, check_values(sparse, largest_norm)
    values = _decoded(issued.buffer, received, schema, memory.lease, memory.row())
    norm = check_values(FlatState(schema, values), largest_norm)
    if name != usual:
        # The rounding error of int4 is larger than the distance up to which gradients count as copies.
        codec.round_trip(codec.get(usual, "gradient"), schema, values)
        norm = check_values(FlatState(schema, values), largest_norm)
    return values, norm


def _decoded(name: str, received: ReceivedContribution, schema: Schema, lease: Lease, row: Tensor | None) -> Tensor:
    """Return the gradient's fp32 values, in `row` if there is one, else in the buffer `name` on the host.

    The encoded data may have been received in that buffer. So if it must be decoded, it is first copied to a second
    buffer (`encoded`), and decoded from there into `name`.
    """
    which = codec.get(received.contribution.blob.codec, "gradient")
    if row is not None:
        which.decode_into(received.layout, received.data, row)
        return row
    if (values := which.view(received.layout, received.data)) is not None:
        return values
    encoded = lease("encoded", received.data.nbytes)
    torch.frombuffer(encoded, dtype=torch.uint8).copy_(torch.frombuffer(received.data, dtype=torch.uint8))
    values = torch.frombuffer(lease(name, codec.decoded_bytes(schema)), dtype=torch.float32)
    which.decode_into(received.layout, encoded, values)
    return values
