"""Write the orders to sites, and read the answers to questions. See `protocol.sites`."""

from typing import NamedTuple, TypeVar

import msgspec
from msgspec import UNSET

from fedgpt2.errors import MinerFault, Reason
from fedgpt2.network.link.base import ConnectedMiner, IssuedOrder, OrderResult, ReceivedContribution
from fedgpt2.protocol.deal import Ranges, count_sequences
from fedgpt2.protocol.messages import MANIFEST_CODEC, Assignment, Caps, Order
from fedgpt2.protocol.sites import DOCUMENT_BYTES, SiteRequest
from fedgpt2.protocol.tensors import work_id
from fedgpt2.training import codec
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.step.snapshot import Snapshot, state_for

__all__ = ["Task", "document_of", "received_in", "site_order"]

T = TypeVar("T")

_BUDGET_SECONDS = 86_400.0  # no site is left out for being slow


class Task(NamedTuple):
    """What one site is asked for."""

    slot: int
    request: SiteRequest
    sequences: Ranges = ()  # of a gradient; in a protected run, the one step


def site_order(
    ctx: RunContext, number: int, attempt: int, snapshot: Snapshot, miner: ConnectedMiner, task: Task
) -> IssuedOrder:
    """Sign the order for a `task` of round `number`, at the weights of `snapshot`. Blocking."""
    book = ctx.orders
    shape = ctx.config.model.shape
    answer_codec = MANIFEST_CODEC
    longest = DOCUMENT_BYTES
    if task.request.ask == "gradient":
        answer_codec = ctx.config.codec.gradient
        _, longest = codec.get(answer_codec, "gradient").size_bounds(shape.schema())
        longest += ctx.config.limits.header_bytes
    ext = {"site": msgspec.to_builtins(task.request)}
    if book.tokenizer:
        ext["tokenizer"] = [book.tokenizer.ref.digest, book.tokenizer.ref.length]
    order = Order(
        run_id=ctx.directory.run_id,
        round=number,
        attempt=attempt,
        sender=book.signer.hotkey,
        receiver=miner.hotkey,
        parent=snapshot.model,
        model=shape,
        state=tuple(state_for(miner, snapshot.refs, [blob.ref for blob in snapshot.substitutes])),
        assignment=Assignment(
            manifest=book.manifest.ref.digest,
            manifest_length=book.manifest.ref.length,
            slot=task.slot,
            pages=(),
            windows=(),
            sequences=task.sequences or UNSET,
        ),
        answer_codecs=(answer_codec,),
        caps=Caps(answer_bytes=longest),
        budget_seconds=_BUDGET_SECONDS,
        ext=ext,
    )
    envelope = book.signer.seal("order", order)
    tokens = 0 if task.request.schedule else count_sequences(task.sequences) * ctx.corpus.manifest.seq_len
    return IssuedOrder(miner, order, envelope, work_id(envelope.payload), tokens)


def received_in(result: OrderResult) -> ReceivedContribution:
    """Return the answer to an order, or raise its failure."""
    if result.received is None:
        raise result.failure or MinerFault(Reason.BAD_MESSAGE, "it sent no answer")
    return result.received


def document_of(result: OrderResult, kind: type[T]) -> T:
    """Return a site's answer to a question. Raises the failure of the order, or MinerFault for a malformed answer."""
    try:
        return msgspec.json.decode(received_in(result).data, type=kind)
    except (msgspec.DecodeError, UnicodeError) as error:
        raise MinerFault(Reason.BAD_MESSAGE, f"its answer is impossible: {error}") from error
