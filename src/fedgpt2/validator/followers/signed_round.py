"""Read a round that the leader has published, and check that its record agrees with the signed messages. Blocking."""

from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

import msgspec

from fedgpt2.errors import PeerError, Reason, SetupError, printable
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.contribution_checks import check_contribution
from fedgpt2.network.link.interface import IssuedOrder, OrderResult, ReceivedContribution, Traffic
from fedgpt2.protocol.digests import work_id
from fedgpt2.protocol.following import (
    Charge,
    Exchange,
    RoundDetails,
    RoundStatement,
    decode_details,
)
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import BlobRef, Contribution, Envelope, Order, decode
from fedgpt2.protocol.round_record import MinerRecord, RoundRecord, decode_record
from fedgpt2.protocol.tensors import PREFIX
from fedgpt2.protocol.work_log import without_log
from fedgpt2.run.ledger.hash_chain import next_head
from fedgpt2.training import codec
from fedgpt2.types import ModelShape
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.step.device_memory import Lease


class Finding(NamedTuple):
    """Something that an honest leader does not do; see `Report` for the fields."""

    charge: Charge
    detail: str
    proof: bool = True


class InvalidRoundError(Exception):
    """What the leader has signed of a round contradicts itself, so the round cannot be repeated."""


class _Order(IssuedOrder):
    @property
    def buffer(self) -> str:
        """One buffer for each slot: a follower has one round in memory at a time."""
        return str(self.order.assignment.slot)


@dataclass(frozen=True)
class SignedRound:
    """A round as its leader states it."""

    envelope: Envelope
    statement: RoundStatement
    document: bytes  # `details` as the leader has encoded them
    details: RoundDetails
    record: RoundRecord

    @property
    def blobs(self) -> list[BlobRef]:
        """All blobs of the round. Raises ProtocolError for an answer that cannot be read."""
        answers = (each.answer for each in self.details.exchanges if each.received and each.answer)
        bodies = [decode(answer.payload, Contribution).blob for answer in answers]
        weights = [self.details.weights] if self.details.weights else []
        return [self.statement.details, *bodies, *weights, *self.states]

    @property
    def states(self) -> list[BlobRef]:
        """The states that miners have uploaded for the exact checks which end in this round."""
        return [each.state for each in self.record.evidence.openings or () if each.state]

    def results(self, shape: ModelShape, seq_len: int, folder: BlobFolder, lease: Lease) -> Iterator[OrderResult]:
        """Yield the result of each order, as `admit` takes it. Raises InvalidRoundError, or Refused(unknown_blob)."""
        record, statement, exchanges = self.record, self.statement, self.details.exchanges
        stated = statement.round, statement.attempt, statement.model, statement.ledger_head
        if (
            record.round,
            record.attempt,
            record.model,
            next_head(self.details.head_before, self.details.record),
        ) != stated:
            raise InvalidRoundError("the record is not the one that the statement describes")
        if not len(exchanges) == len(record.miners) == len({miner.slot for miner in record.miners}):
            raise InvalidRoundError("the record does not have one order and one slot for each miner")
        for miner, exchange in zip(record.miners, exchanges, strict=True):
            try:
                issued = self._issued(miner, exchange, shape, seq_len)
                received = _received(issued, exchange.answer, folder, lease) if exchange.received else None
            except PeerError as error:
                if error.reason in (Reason.UNKNOWN_BLOB, Reason.UNSUPPORTED_CODEC):  # no fault of the leader
                    raise
                raise InvalidRoundError(f"the order or answer of {miner.hotkey}: {error}") from error
            # of two equal bodies, the one that the leader admitted comes first
            yield OrderResult(issued, received, answered=bool(received), traffic=Traffic(described=not miner.admitted))

    def _issued(self, miner: MinerRecord, exchange: Exchange, shape: ModelShape, seq_len: int) -> IssuedOrder:
        order, record = open_envelope(exchange.order, "order", Order, signer=self.statement.sender), self.record
        name, tokens = work_id(exchange.order.payload), order.n_windows * seq_len
        found = order.run_id, order.round, order.attempt, order.parent, order.model
        if found != (self.statement.run_id, record.round, record.attempt, record.parent, shape):
            raise InvalidRoundError(f"the order of {miner.hotkey} is of another round or for other weights")
        if (order.receiver, order.assignment.slot, name, tokens) != (
            miner.hotkey,
            miner.slot,
            miner.work_id,
            miner.tokens,
        ):
            raise InvalidRoundError(f"the record does not state the order of {miner.hotkey}")
        dealt = record.deal.orders.get(miner.slot, ()) if record.deal else ()
        if (order.assignment.sequences or ()) != dealt:
            raise InvalidRoundError(f"the order of {miner.hotkey} has other sequences than the record states")
        connected = ConnectedMiner(miner.hotkey, miner.axon, invited=miner.hotkey in (record.evidence.invited or ()))
        return _Order(connected, order, exchange.order, name, tokens)


def read_round(envelope: Envelope, leader: str, folder: BlobFolder) -> SignedRound:
    """Return the round of a statement whose details are in `folder`.

    Raises PeerError if `leader` has not signed it; SetupError if this version cannot read the details.
    """
    statement = open_envelope(envelope, "round", RoundStatement, signer=leader)
    data = bytes(folder.data(statement.details.digest))
    try:
        details = decode_details(data)
        return SignedRound(envelope, statement, data, details, decode_record(details.record))
    except (PeerError, msgspec.DecodeError) as error:
        unreadable = printable(f"the leader's round {statement.round} cannot be read ({error})")
        raise SetupError(f"{unreadable}; use the same version of fedgpt2 as the leader") from error


def _received(issued: IssuedOrder, answer: Envelope | None, folder: BlobFolder, lease: Lease) -> ReceivedContribution:
    """Check an answer as the leader must have done while it arrived, and copy its body to a buffer."""
    if answer is None:
        raise InvalidRoundError(f"the contribution of {issued.miner.hotkey} lacks its signed answer")
    schema = issued.order.model.schema()
    contribution = open_envelope(answer, "contribution", Contribution, signer=issued.miner.hotkey)
    check_contribution(issued.order, issued.work_id, contribution, issued.order.caps.answer_bytes)
    body = folder.read(contribution.blob)
    layout = codec.get(body.ref.codec, "gradient").open(without_log(body.header[PREFIX:]), schema, body.data.nbytes)
    data = lease(issued.buffer, body.data.nbytes)  # the file's data may not be aligned
    data[:] = body.data
    return ReceivedContribution(contribution, layout, data, body.header)
