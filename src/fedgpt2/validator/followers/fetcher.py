"""Download the leader's checkpoints and rounds, ahead of the follower's checks."""

import asyncio
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import PeerError
from fedgpt2.event_loop import off_loop
from fedgpt2.protocol.following import (
    CheckpointStatement,
    RoundStatement,
    statement_digest,
)
from fedgpt2.protocol.identity.signing import open_envelope
from fedgpt2.protocol.messages import BlobRef, Envelope
from fedgpt2.protocol.pay import MAX_UPLOADS
from fedgpt2.training import codec
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.checkpoints import blobs_of
from fedgpt2.validator.followers.client import DOCUMENT_BYTES, Leader, OutOfStepError
from fedgpt2.validator.followers.signed_round import SignedRound, read_round
from fedgpt2.validator.step.device_memory import Lease

_AHEAD = 64  # most rounds that wait for their check
_VECTORS = 16  # most bytes of a checkpoint, as a multiple of the weights


@dataclass(frozen=True)
class SignedCheckpoint:
    """A checkpoint whose blobs have arrived."""

    envelope: Envelope
    statement: CheckpointStatement


@dataclass(frozen=True)
class Fetched:
    """A round whose blobs have arrived, and the leader's checkpoint after it, if there is one."""

    signed: SignedRound
    blobs: list[BlobRef]
    checkpoint: SignedCheckpoint | None


class Fetcher:
    """Fetches what one leader publishes under one `RunStatement`. Its methods raise OutOfStepError."""

    def __init__(
        self, leader: Leader, run: Envelope, config: ValidatorConfig, folder: BlobFolder, lease: Lease
    ) -> None:
        self.waiting: dict[int, set[BlobRef]] = {}  # round -> its blobs, until `release`
        self._leader = leader
        self._run = statement_digest(run)
        self._folder = folder
        self._lease = lease
        self._slots = config.data.max_slots
        self._blob_bytes = codec.decoded_bytes(config.model.shape.schema()) + config.limits.header_bytes
        self._details_bytes = DOCUMENT_BYTES + 2 * self._slots * config.limits.message_bytes  # miners may pad answers
        self._most_bytes = 1e9 * config.followers.keep_gb
        self._released = asyncio.Event()
        self._pruning = asyncio.Lock()

    async def checkpoint(self, least: int) -> SignedCheckpoint | None:
        """Fetch the newest checkpoint, of round `least` or later; None if the run has ended without one."""
        served = await self._leader.checkpoint(least)
        while served.checkpoint is None and not served.over:
            if served.last < least:
                raise OutOfStepError("it has gone back to an earlier round")
            served = await self._leader.checkpoint(least)
        found = await self._checkpoint(served.checkpoint) if served.checkpoint else None
        if found and found.statement.round < least:
            raise OutOfStepError("it offers an old checkpoint")
        return found

    async def rounds(self, after: int, previous: str | None, queue: asyncio.Queue[Fetched]) -> None:
        """Put the rounds after round `after`, whose statement has the digest `previous`, into `queue`, to the last."""
        number = after + 1
        while True:
            served = await self._leader.round(number)
            if served.statement is not None:
                queue.put_nowait(await self._round(number, previous, served.statement, served.checkpoint))
                number, previous = number + 1, statement_digest(served.statement)
            elif served.last != number - 1:
                raise OutOfStepError(f"it is at round {served.last}, and does not offer round {number}")
            if served.over and served.last == number - 1:
                return
            while len(self.waiting) > 1 and (len(self.waiting) >= _AHEAD or self._bytes() > self._most_bytes):
                self._released.clear()
                await self._released.wait()

    async def release(self, number: int, kept: set[BlobRef]) -> None:
        """Remove the blobs of the rounds up to `number`, except those `kept`."""
        async with self._pruning:
            self.waiting = {later: blobs for later, blobs in self.waiting.items() if later > number}
            await off_loop(self._folder.keep_only, {ref.digest for ref in kept.union(*self.waiting.values())})
        self._released.set()

    def _bytes(self) -> int:
        return sum(ref.length for blobs in self.waiting.values() for ref in blobs)

    async def _round(self, number: int, previous: str | None, envelope: Envelope, after: Envelope | None) -> Fetched:
        try:
            statement = open_envelope(envelope, "round", RoundStatement, signer=self._leader.hotkey)
            if (statement.run, statement.round, statement.previous) != (self._run, number, previous):
                raise OutOfStepError(f"its round {number} continues another history, or has other settings")
            await self._download(number, [statement.details], self._details_bytes)
            signed = await off_loop(read_round, envelope, self._leader.hotkey, self._folder)
            blobs = signed.blobs
        except PeerError as error:
            raise OutOfStepError(f"its round {number} is invalid: {error}") from error
        max_blobs = self._slots + 2 + MAX_UPLOADS
        if any(not 0 <= miner.slot < self._slots for miner in signed.record.miners) or len(blobs) > max_blobs:
            raise OutOfStepError(f"its round {number} has more miners than slots")
        await self._download(number, blobs, self._blob_bytes)
        checkpoint = await self._checkpoint(after) if after else None
        stated = checkpoint and (checkpoint.statement.round, checkpoint.statement.statement, checkpoint.statement.model)
        if stated not in (None, (number, statement_digest(envelope), statement.model)):
            raise OutOfStepError(f"its checkpoint is not that of round {number}")
        return Fetched(signed, blobs, checkpoint)

    async def _checkpoint(self, envelope: Envelope) -> SignedCheckpoint:
        try:
            statement = open_envelope(envelope, "checkpoint", CheckpointStatement, signer=self._leader.hotkey)
        except PeerError as error:
            raise OutOfStepError(f"its checkpoint is invalid: {error}") from error
        if statement.run != self._run:
            raise OutOfStepError("it has other settings now")
        if sum(ref.length for ref in blobs_of(statement)) > _VECTORS * self._blob_bytes:
            raise OutOfStepError("its checkpoint is too large for its model")
        await self._download(statement.round, list(blobs_of(statement)), self._blob_bytes)
        return SignedCheckpoint(envelope, statement)

    async def _download(self, number: int, refs: list[BlobRef], most_bytes: int) -> None:
        async with self._pruning:
            self.waiting.setdefault(number, set()).update(refs)
        await self._leader.download(refs, most_bytes, self._lease, self._folder)
