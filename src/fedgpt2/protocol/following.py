"""The messages between the validators of one run; spec/followers.md has the routes.

A statement is a short message that the leader signs. It names by their digests the larger data that belongs to it, so
that a statement and these blobs prove to anyone what the leader did.
"""

import hashlib
from typing import Annotated, Literal

import msgspec
from msgspec import Meta, Struct

from fedgpt2.errors import ProtocolError
from fedgpt2.protocol.messages import PROTOCOL_VERSION, BlobRef, Envelope, Hex64, Line, Message, Natural, Word
from fedgpt2.types import Digest

# Leader and followers need the same number. Raise it if a message between them changes, or the record of a round,
# or the step that follows from a round.
FOLLOWER_PROTOCOL = 3
TLS_FAILED = "tls=failed"  # ends the query of a follower that has tried TLS in vain

Charge = Literal["wrong_step", "two_records", "left_out", "unfair_weights", "wrong_data"]


class RunStatement(Message, frozen=True, kw_only=True):
    """How a leader trains: all that a follower must set in the same way."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    term: Natural
    sender: Word
    package: Word  # version of the leader's software
    protocol: Natural | msgspec.UnsetType = msgspec.UNSET  # its `FOLLOWER_PROTOCOL`, for whoever checks evidence
    defaults: Natural = 0  # unused
    settings: dict[str, str | int | float | bool]  # by the keys of their flags, such as "optimizer.lr"
    model: dict[str, object]  # the fields of `config.Model`
    manifest: BlobRef
    seq_len: Natural  # as in the manifest


class RoundStatement(Message, frozen=True, kw_only=True):
    """The leader's signed record of a round. An honest leader signs only one for each `place`."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    term: Natural
    attempt: Natural
    round: Natural
    sender: Word
    run: Hex64  # digest of the `RunStatement`
    previous: Hex64 | None  # digest of the statement of the round before; without one, of the checkpoint after it
    model: Hex64  # digest of the weights after the round
    ledger_head: Hex64  # as the round's receipts state it
    details: BlobRef  # a `RoundDetails`

    @property
    def place(self) -> tuple[str, str, int, int, int]:
        """Leader, run, term, attempt and round. A leader that repeats a round after a crash raises the attempt."""
        return self.sender, self.run_id, self.term, self.attempt, self.round


class Exchange(Message, frozen=True, kw_only=True):
    """The leader's order to one miner, and the last answer that the miner signed for it."""

    order: Envelope
    answer: Envelope | None = None
    received: bool = False  # whether the body that the answer names has arrived; the leader then serves it
    rounded: BlobRef | None = None  # unused


class RoundDetails(Message, frozen=True, kw_only=True):
    """All that a follower needs to repeat a round, or the references to it."""

    record: str  # JSON of the `RoundRecord`, as the leader's ledger has it
    head_before: Hex64  # of that ledger; with `record`, it gives `RoundStatement.ledger_head`
    exchanges: tuple[Exchange, ...]  # one for each miner of the record, in the same order
    weights: BlobRef | None  # after the step, or their update, as miners get them; None without a step
    precision: Literal["fp32", "bf16"]  # of the optimizer's Newton-Schulz iteration
    rule_seed: Annotated[str, Meta(pattern="^[0-9a-f]{16}\\Z")]  # of the aggregation rule's random draws
    delivered: tuple[Hex64, ...] = ()  # orders of earlier rounds whose receipts the leader has delivered
    outer_steps: Natural | msgspec.UnsetType = msgspec.UNSET  # that the bias correction of this step leaves out


class CheckpointStatement(Message, frozen=True, kw_only=True):
    """The leader's training state after a round, without anything that depends on its secret key."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    sender: Word
    run: Hex64  # digest of the `RunStatement`
    statement: Hex64 | None  # digest of the round's statement; None if it has none
    model: Hex64
    tokens: Natural  # trained so far
    steps: Natural  # of the optimizer
    broadcast: BlobRef  # the complete weights that miners have
    weights: BlobRef  # those that the optimizer updates; this and the following are fp32
    average: BlobRef | None
    optimizer: dict[str, BlobRef]  # each tensor of its state


class PastRound(Message, frozen=True, kw_only=True):
    """A round of the leader's ledger."""

    record: bytes  # JSON of the `RoundRecord`
    ledger_head: Hex64  # as its receipts state it
    statement: bytes | None  # JSON of the envelope, which an earlier leader may have signed


class PastRounds(Message, frozen=True, kw_only=True):
    """Successive rounds of the leader's ledger, for a follower that joins."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    sender: Word
    last: Natural  # the last round of the ledger
    rounds: tuple[PastRound, ...]


class Served(Message, frozen=True, kw_only=True):
    """Response to a request for a round or a checkpoint; one that is None does not exist yet, or no longer."""

    last: Natural  # the last round that the leader has offered
    statement: Envelope | None = None
    checkpoint: Envelope | None = None
    over: bool = False  # whether the run has ended with round `last`


class Testimony(Message, frozen=True, kw_only=True):
    """A miner's account of one order, for the followers of the validator that sent it."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    sender: Word
    order: Envelope
    answer: Envelope | None = None
    seconds: float = 0.0  # from the arrival of the order until the answer was ready
    sent: bool = False  # whether the validator has fetched the answer's body to its end
    receipt: Envelope | None = None


class Report(Message, frozen=True, kw_only=True):
    """A follower's accusation of a leader, with the signed messages on which it rests."""

    v: int = PROTOCOL_VERSION
    run_id: Hex64
    round: Natural
    sender: Word
    leader: Word
    charge: Charge
    detail: Line
    proof: bool  # whether the leader's own signatures show it; else it rests on the word of a miner or the follower
    messages: tuple[Envelope, ...]


def statement_digest(envelope: Envelope) -> Digest:
    """Return the SHA-256 of a signed message, without its signature, which differs each time."""
    return Digest(hashlib.sha256(envelope.payload.encode()).hexdigest())


def decode_details(data: bytes | memoryview) -> RoundDetails:
    """Parse the details of a round, which may be far longer than a message. Raises ProtocolError."""
    try:
        return msgspec.json.decode(data, type=RoundDetails)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise ProtocolError(f"not the details of a round: {str(error)[:200]}") from error


class Mandate(Struct, frozen=True):
    """A term and the validator that has won it. Before the first term, its number is 0 and there is no leader."""

    term: Natural = 0
    leader: Word | None = None


class Progress(Struct, frozen=True, order=True):
    """The last round that a validator has, and the term in which it was trained; the greater, the newer."""

    term: Natural = 0
    round: Natural = 0


class Standing(Message, frozen=True, kw_only=True):
    """A validator's state. The random `challenge` from the request proves that the message is new."""

    v: int = PROTOCOL_VERSION
    sender: Word
    challenge: Hex64
    mandate: Mandate  # the newest that it knows
    progress: Progress
    leading: bool
    hears_leader: bool  # whether the leader of `mandate` answers it
    candidate: bool  # whether it could take over
    followers_port: Natural  # on which it serves followers
