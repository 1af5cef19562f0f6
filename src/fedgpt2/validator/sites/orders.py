"""Write the orders to sites, and read the answers to questions. See `protocol.sites`."""

from typing import NamedTuple, TypeVar

import msgspec
from msgspec import UNSET

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.dataset import DataSet
from fedgpt2.errors import MinerFault, Reason
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, ReceivedContribution
from fedgpt2.protocol.deal import Ranges, count_sequences
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.identity.signing import Signer
from fedgpt2.protocol.messages import MANIFEST_CODEC, Assignment, Caps, Order
from fedgpt2.protocol.sites import DOCUMENT_BYTES, SiteRequest
from fedgpt2.training import codec
from fedgpt2.training.codec.masked import MASKED
from fedgpt2.validator.miners.orders import Documents
from fedgpt2.validator.step.weights_snapshot import Snapshot, state_for

T = TypeVar("T")


_BUDGET_SECONDS = 86_400.0  # no site is left out for being slow


class Task(NamedTuple):
    """What one site is asked for."""

    slot: int
    request: SiteRequest
    sequences: Ranges = ()  # of a gradient; in a protected run, the one step


class SiteOrders(Documents):
    """Writes the orders for data that is read in sequences of one length."""

    def __init__(self, config: ValidatorConfig, data: DataSet, signer: Signer, run_id: str) -> None:
        super().__init__(data, signer)
        self.seq_len = data.manifest.seq_len
        self._config = config
        self._run_id = run_id

    def write(self, number: int, attempt: int, snapshot: Snapshot, miner: ConnectedMiner, task: Task) -> IssuedOrder:
        """Sign the order for a `task` of round `number`, at the weights of `snapshot`. Blocking."""
        shape = self._config.model.shape
        answer_codec = MANIFEST_CODEC
        longest = DOCUMENT_BYTES
        if task.request.ask == "gradient":
            answer_codec = MASKED if task.request.confirmations else self._config.codec.gradient
            _, longest = codec.get(answer_codec, "gradient").size_bounds(shape.schema())
            longest += self._config.limits.header_bytes
        ext = {"site": msgspec.to_builtins(task.request)}
        if self.tokenizer:
            ext["tokenizer"] = [self.tokenizer.ref.digest, self.tokenizer.ref.length]
        order = Order(
            run_id=self._run_id,
            round=number,
            attempt=attempt,
            sender=self.signer.hotkey,
            receiver=miner.hotkey,
            parent=snapshot.model,
            model=shape,
            state=tuple(state_for(miner, snapshot.refs, [blob.ref for blob in snapshot.substitutes])),
            assignment=Assignment(
                manifest=self.manifest.ref.digest,
                manifest_length=self.manifest.ref.length,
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
        envelope = self.signer.seal("order", order)
        tokens = 0 if task.request.schedule else count_sequences(task.sequences) * self.seq_len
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
