"""The leader's side: sign each round, keep its blobs while followers need them, and answer their requests.

A round is offered right after its step, before the leader audits and commits it; so its record has no audits and no
ranking, which each follower makes itself.
"""

import logging
import math
import shutil
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from msgspec import UNSET

from fedgpt2.config import ValidatorConfig
from fedgpt2.errors import DiskFullError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.blobs import Blob
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.following import (
    CheckpointStatement,
    Exchange,
    RoundDetails,
    RoundStatement,
    Served,
    statement_digest,
)
from fedgpt2.protocol.messages import MANIFEST_CODEC, BlobRef, Envelope, encode
from fedgpt2.protocol.round_record import encode_record
from fedgpt2.run.directory import RunDirectory
from fedgpt2.run.ledger.hash_chain import next_head
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.training.weights.versions import StateBlob
from fedgpt2.types import Digest, Hotkey, WorkId
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.checkpoints import blobs_of, is_due, write_state
from fedgpt2.validator.followers.known_followers import Audience
from fedgpt2.validator.followers.shared_settings import describe_run
from fedgpt2.validator.miners.base_supply import offer_of
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.round_roles import RoundListener
from fedgpt2.validator.round_state import Stepped
from fedgpt2.validator.step.training_state import Training

_LOGGER = logging.getLogger(__name__)
_ALWAYS_KEPT = 4  # rounds; as many are kept after a start, for followers that start at the same time


@dataclass
class _Offered:
    """What followers can fetch of one round."""

    number: int
    statement: Envelope | None  # None for the round after which this leader started
    blobs: list[BlobRef] = field(default_factory=list)
    checkpoint: Envelope | None = None


@dataclass
class _Draft:
    """What is gathered of the round in progress, until it is published."""

    is_offered: bool  # False if nobody follows, or the disk is full; its blobs are then not stored
    blobs: list[BlobRef] = field(default_factory=list)
    weights: Sequence[StateBlob] = ()  # after its step, as miners get them


@dataclass
class _Shelf:
    """The successive rounds that followers can still fetch."""

    max_bytes: float  # of their blobs
    rounds: deque[_Offered] = field(default_factory=deque)

    def blobs(self) -> set[BlobRef]:
        return {ref for each in self.rounds for ref in each.blobs}

    def drop_before(self, needed: int) -> None:
        """Drop the rounds before round `needed`, and further ones while there are too many bytes; two always stay."""
        while len(self.rounds) > 2:
            if self.rounds[0].number >= needed and sum(ref.length for ref in self.blobs()) <= self.max_bytes:
                return
            self.rounds.popleft()


class Publisher(RoundListener):
    """Publishes the rounds of one leader. Call its methods on the event loop, unless they say that they block.

    The leader's round calls those of `RoundListener`. `server` passes the followers' requests to `round`, `checkpoint`,
    `ask_for_checkpoint` and `acknowledge`.
    """

    def __init__(
        self,
        config: ValidatorConfig,
        directory: RunDirectory,
        training: Training,
        orders: OrderBook,
        notice: Callable[[str], None],
        is_successor: Callable[[str], bool],
    ) -> None:
        """Blocking. `is_successor`: whether the follower with this hotkey could take over."""
        self.ledger = directory.ledger
        self.base = offer_of(config, directory, orders.term)
        self.folder = BlobFolder(directory.path / "published")
        self.folder.clear()
        term = max(orders.term.number, self.ledger.statements.term())
        self.stated = describe_run(config, directory, orders, term)
        self.run = orders.signer.seal("run", self.stated)
        self._started = self.ledger.last_round()
        self.last_committed = self._started
        self._newest = self._started, self.ledger.statements.of(self._started)  # the last round that is signed
        self._documents = [self.folder.add(blob) for blob in orders.documents]
        self._signer = orders.signer
        self._training = training
        self._notice = notice
        self._expected = len(orders.term.validators) > 1  # so that a successor that returns can join at once
        self._audience = Audience(self._started, config.followers.wait_seconds, is_successor)
        self._shelf = _Shelf(min(1e9 * config.followers.keep_gb, shutil.disk_usage(directory.path).free / 2))
        self._draft = _Draft(is_offered=False)
        self._checkpoint: CheckpointStatement | None = None  # the newest
        self._beginning: Digest | None = None  # of the first
        self._bytes = 0  # of the rounds since then
        self._wanted = False  # whether the next round gets a checkpoint
        self._over = False

    @property
    def last(self) -> int:
        """The last round that is offered."""
        return self._audience.last

    def _is_followed(self) -> bool:
        return self._expected or bool(self._audience.connected()) or self.last < self._started + _ALWAYS_KEPT

    async def start(self, tokens: int) -> None:
        """Offer the state with which the leader starts; `tokens`: trained so far."""
        self._draft = _Draft(is_offered=True)
        await off_loop(self.stepped)
        await self._offer(start := _Offered(self.last, None), tokens)
        self._beginning = statement_digest(start.checkpoint) if start.checkpoint else None

    def received(self, results: Sequence[OrderResult]) -> None:
        """Store the bodies of a round's contributions, before admission decodes them in place. Blocking."""
        self._draft = _Draft(self._is_followed())
        self._store(Blob(got.contribution.blob, got.header, got.data) for each in results if (got := each.received))

    async def before_step(self) -> None:
        """Wait until a follower that may take over has fetched the last round."""
        await self._audience.wait_for_successor()

    def stepped(self) -> None:
        """Encode the new weights, before the next round does. Blocking."""
        self._draft.weights = self._training.versions.blobs()

    def _sign(self, stepped: Stepped, delivered: Sequence[WorkId]) -> Signed:
        """Return the statement of a round, and store its blobs. Blocking."""
        record = stepped.record
        aggregated = stepped.decided.aggregated
        weights = self._draft.weights
        body = encode_record(record).decode()
        update = next((each for each in weights if each.ref.base == record.parent), None)
        sent = (update or weights[0]) if record.applied else None
        details = RoundDetails(
            record=body,
            head_before=self.ledger.head,
            exchanges=tuple(_exchange(each.result) for each in aggregated.results),
            weights=sent.ref if sent else None,
            precision="bf16" if self._training.optimizer.precision == "bf16" else "fp32",
            rule_seed=f"{aggregated.seed.for_rule():016x}",
            delivered=tuple(sorted(delivered)),
            outer_steps=self._outer_steps() or UNSET,
        )
        document = Blob.of(MANIFEST_CODEC, b"", memoryview(encode(details)))
        self._store([document, *([Blob(sent.ref, *sent.parts)] if sent else [])])
        exact = stepped.decided.exact
        self._store(Blob(each.state, b"", exact.states[each.state.digest]) for each in exact.openings if each.state)
        statement = RoundStatement(
            run_id=self.stated.run_id,
            term=self.stated.term,
            attempt=record.attempt,
            round=record.round,
            sender=self._signer.hotkey,
            run=statement_digest(self.run),
            previous=self._newest_digest() or self._beginning,
            model=record.model,
            ledger_head=next_head(details.head_before, body),
            details=document.ref,
        )
        return Signed(statement.term, statement.ledger_head, self._signer.seal("round", statement), body)

    def _outer_steps(self) -> int:
        """Return `RoundDetails.outer_steps` for the step that was just taken; 0 if it is an outer step itself."""
        optimizer = self._training.optimizer
        return 0 if optimizer.velocity else optimizer.outer_steps

    async def publish(self, stepped: Stepped, delivered: Sequence[WorkId]) -> Signed:
        """Sign and offer a round, with a checkpoint if one is due. The next step must wait for this."""
        record = stepped.record
        signed = await off_loop(self._sign, stepped, delivered)
        self._newest = record.round, signed
        await self._offer(_Offered(record.round, signed.statement), stepped.position.after)
        self._draft.weights = ()  # frees them
        return signed

    def committed(self, number: int, deliver: Callable[[], None]) -> None:
        """Call `deliver` once all followers that are in step have the round, or after `--followers.wait_seconds`."""
        self.last_committed = number
        self._audience.hold(number, deliver)

    async def finish(self) -> None:
        """Tell the followers that the run is over, and wait for them as long as they get on."""
        self._over = True
        await self._audience.see_off(1 + len(self._shelf.rounds))

    async def close(self) -> None:
        """Give the followers a moment for the last round. Receipts that still wait stay in the ledger."""
        await self._audience.close()

    async def _offer(self, offered: _Offered, tokens: int) -> None:
        draft = self._draft
        self._bytes += sum(ref.length for ref in draft.blobs)
        newest = self._checkpoint
        due = newest is None or self._wanted or is_due(offered.number - newest.round, self._bytes, newest)
        if due and draft.is_offered:
            self._wanted = False
            offered.checkpoint = await off_loop(self._write_checkpoint, offered.number, tokens)
        if draft.is_offered:  # unless the checkpoint has filled the disk
            offered.blobs = draft.blobs
            self._shelf.rounds.append(offered)
        else:
            self._shelf.rounds.clear()
            self._checkpoint = None
        self._audience.last = offered.number
        self._shelf.drop_before(min([self.last - _ALWAYS_KEPT, *(each.needs for each in self._audience.connected())]))
        self._audience.wake()
        await off_loop(self.folder.keep_only, {ref.digest for ref in (*self._documents, *self._shelf.blobs())})

    def _store(self, blobs: Iterable[Blob]) -> None:
        if self._draft.is_offered:
            with self._unless_full():
                self._draft.blobs += map(self.folder.add, blobs)

    def _write_checkpoint(self, number: int, tokens: int) -> Envelope | None:
        versions = self._training.versions
        lossy = self._draft.weights[0] if versions.codec.relative_error and not versions.unsaved() else None
        self._checkpoint = None
        with self._unless_full():
            self._checkpoint = write_state(
                self._training,
                self.folder,
                self.stated,
                run_digest=statement_digest(self.run),
                number=number,
                statement=self._newest_digest(),
                tokens=tokens,
                broadcast=lossy,
            )
            self._draft.blobs += blobs_of(self._checkpoint)
            self._bytes = 0
        return self._signer.seal("checkpoint", self._checkpoint) if self._checkpoint else None

    @contextmanager
    def _unless_full(self) -> Iterator[None]:
        """Give up the round if the disk is full: the run itself needs the space more."""
        try:
            yield
        except DiskFullError:
            self._draft.is_offered = False
            _LOGGER.warning("no space left in %s: followers miss round %d", self.folder.path, self.last + 1)

    def _newest_digest(self) -> Digest | None:
        statement = self._newest[1].statement
        return statement_digest(statement) if statement else None

    async def round(self, hotkey: Hotkey, number: int, seconds: float) -> Served:
        """Return round `number`; if it is the next one, wait up to `seconds` for it."""
        follower = self._audience.heard(hotkey)
        follower.needs = number
        self._audience.wake()
        await self._audience.until(lambda: number != self.last + 1 or self._over, seconds)
        follower.knows_end = self._over and number >= self.last
        self._audience.wake()
        found = next((each for each in self._shelf.rounds if each.number == number), _Offered(number, None))
        return Served(last=self.last, statement=found.statement, checkpoint=found.checkpoint, over=self._over)

    async def checkpoint(self, hotkey: Hotkey, least: int, seconds: float) -> Served:
        """Return the newest checkpoint, unless it is before round `least`; then wait up to `seconds` for another."""
        follower = self._audience.heard(hotkey)
        follower.has, follower.slack = None, math.inf

        def offered() -> list[_Offered]:
            return [each for each in self._shelf.rounds if each.checkpoint and each.number >= least]

        def usable() -> list[_Offered]:
            """A follower also needs the ledger up to its checkpoint, so that round must be committed."""
            return [each for each in offered() if each.number <= self.last_committed]

        if not offered():
            self.ask_for_checkpoint(hotkey)
        await self._audience.until(lambda: bool(usable()) or self._over, seconds)
        found = usable()[-1] if usable() else _Offered(self.last, None)
        follower.needs = found.number
        return Served(last=self.last, checkpoint=found.checkpoint, over=self._over)

    def ask_for_checkpoint(self, hotkey: Hotkey) -> None:
        """Give the next round a checkpoint, unless this follower has just asked for one."""
        self._wanted |= self._audience.heard(hotkey).may_ask(self.last)

    async def acknowledge(self, hotkey: Hotkey, number: int | None, head: str) -> None:
        """Note that a follower has the round `number` whose receipts quote `head`; None: that it is still joining."""
        follower = self._audience.heard(hotkey)
        ours = number is not None and number <= self.last and head == await self._head_after(number)
        if ours and follower.has is None:
            self._notice(f"validator {hotkey} follows this run from round {(number or 0) + 1} on")
        follower.has = number if ours else None
        self._audience.wake()

    async def _head_after(self, number: int) -> str:
        newest, signed = self._newest  # the ledger may not have it yet
        return signed.head if number == newest else (await off_loop(self.ledger.statements.of, number)).head


def _exchange(result: OrderResult) -> Exchange:
    return Exchange(order=result.issued.envelope, answer=result.traffic.answer, received=bool(result.received))
