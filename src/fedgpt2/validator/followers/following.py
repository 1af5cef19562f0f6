"""A follower's part of a round: it takes the answers and the step from what the leader has signed, and checks them."""

import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from dataclasses import replace

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import Corpus, local
from fedgpt2.data.dealing import deal
from fedgpt2.errors import CorpusError, PeerError
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.deal import Deal, Deck, count_sequences
from fedgpt2.protocol.following import PastRound, statement_digest
from fedgpt2.protocol.messages import Envelope, Receipt, decode
from fedgpt2.protocol.round_record import RoundRecord, decode_record
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import Hotkey, Trust, WorkId
from fedgpt2.validator.aggregation.base import Terms
from fedgpt2.validator.audit.sequences import assigned_targets
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.exact_checks import cancel_checks, with_openings
from fedgpt2.validator.followers.client import Leader, OutOfStepError
from fedgpt2.validator.followers.handover import BlobFolder
from fedgpt2.validator.followers.replay import Replay, terms_of
from fedgpt2.validator.followers.signed_round import Finding, SignedRound
from fedgpt2.validator.judging import commit_round, note_round
from fedgpt2.validator.plan.schedule import Position, is_over
from fedgpt2.validator.ranking.table import no_evidence, trust_in
from fedgpt2.validator.round_roles import Stated
from fedgpt2.validator.round_state import Aggregated, Decided, ExactChecks, RoundState, Stepped
from fedgpt2.validator.step.admission import AdmissionResult
from fedgpt2.validator.step.update import Step

# --- Compare the weights that a leader gives to contributions with those that the follower's own audits give.
# The leader's audits are secret, so no single round shows anything: an honest leader gives no weight after one audit
# that found no trace. A difference counts only if it lasts, and only for miners about which the follower is sure.

ROUNDS = 10  # in a row with a step and a contribution of the miner
_TOO_LITTLE = 0.25  # of the share of the aggregate that the follower would give
_TOO_MUCH = 0.25  # added to that share


class Fairness:
    """Counts for each miner the rounds in a row in which the leader gave it far too little or too much weight."""

    def __init__(self) -> None:
        self._rounds: Counter[tuple[Hotkey, str]] = Counter()

    def add(
        self, stated: Mapping[Hotkey, float], own: Mapping[Hotkey, float], trust: Mapping[Hotkey, Trust]
    ) -> Iterator[Finding]:
        """Add a round. `stated`, `own`: weight times norm of each contribution; `trust`: before the round."""
        proven = {hotkey for hotkey in stated if trust.get(hotkey, Trust()).proven}
        if 2 * len(proven) <= len(stated) or not sum(stated.values()) > 0 < sum(own.values()):
            return  # the follower's audits say too little
        for hotkey in stated:
            theirs, ours = stated[hotkey] / sum(stated.values()), own[hotkey] / sum(own.values())
            odd = {"little": hotkey in proven and theirs < _TOO_LITTLE * ours, "much": theirs > ours + _TOO_MUCH}
            for how, holds in odd.items():
                self._rounds[hotkey, how] = self._rounds[hotkey, how] + 1 if holds else 0
                if self._rounds[hotkey, how] == ROUNDS:
                    shares = f"{theirs:.0%} of the aggregate, where this validator's audits give {ours:.0%}"
                    detail = f"in {ROUNDS} rounds in a row, {hotkey} had too {how} weight, last {shares}"
                    yield Finding("unfair_weights", detail, proof=False)
        self._rounds = +self._rounds


# --- following ---

_LOGGER = logging.getLogger(__name__)


class Following:
    """The `Role` of a follower in one round. Raises InvalidRoundError, or PeerError for what this version lacks."""

    def __init__(
        self,
        ctx: RunContext,
        signed: SignedRound,
        replay: Replay,
        fairness: Fairness,
        folder: BlobFolder,
        *,
        newest: bool,
        before_saving: Callable[[], Awaitable[None]],
    ) -> None:
        """`newest`: no later round has arrived, so this one is saved: a takeover after a crash repeats nothing."""
        statement, delivered = signed.statement, tuple(map(WorkId, signed.details.delivered))
        self.now = RoundState(signed.record.round, signed.record.attempt)
        self.aggregate = replay.spare.flat  # the step uses the leader's
        self.must_save = newest
        self.stated: Stated | None = Signed(statement.term, statement.ledger_head, signed.envelope), delivered
        self.findings: list[Finding] = []
        self._ctx = ctx
        self._signed = signed
        self._replay = replay
        self._fairness = fairness
        self._folder = folder
        self._before_saving = before_saving

    async def collect(self) -> list[OrderResult]:
        """Return the results that the leader has published, with their signatures and sequences checked."""
        ctx = self._ctx
        results = await self.now.work("receive", self._replay.results, self._signed)
        self.findings += await self.now.work(
            "receive", check_deal, self._signed.record, ctx.workload.deck, local(ctx.corpus), ctx.directory.ledger
        )
        return results

    async def admit(self, received: Sequence[OrderResult]) -> list[AdmissionResult]:
        """Check the contributions again; those that the leader has admitted get a gradient."""
        results, findings = await self.now.work("admit", self._replay.admit, self._signed, received)
        self.findings += findings
        return results

    def terms(self, results: Sequence[AdmissionResult]) -> Terms:
        """Return the aggregation rule and the number of tolerated hostile contributions that the leader states."""
        return terms_of(self._signed.record, self._ctx.config.aggregation.rule)

    async def choose_step(self, aggregated: Aggregated) -> Decided:
        """Adopt the leader's step, because its loss gate uses secret text; also its exact checks, without results."""
        record = self._signed.record
        states = {ref.digest: self._folder.data(ref.digest) for ref in self._signed.states}
        exact = ExactChecks(record.evidence.draws or (), record.evidence.openings or (), states)
        return Decided(aggregated, Step(applied=record.applied, lr=record.lr, gate=record.gate), exact=exact)

    async def take_step(self, decided: Decided) -> Stepped:
        """Repeat the leader's step with the leader's weights, and compare these with this validator's own."""
        now = self.now
        record = self._signed.record
        admitted = decided.aggregated.admitted
        own = decided.aggregated.combined
        targets = await now.work("step", assigned_targets, self._ctx.corpus, [each.issued for each in admitted])
        self.findings += await now.work("step", self._replay.step, self._signed, admitted, targets)
        stated = {miner.hotkey: miner.weight for miner in record.miners if miner.admitted}
        if record.applied and own.weights:
            theirs = {each.hotkey: stated[each.hotkey] * each.norm for each in admitted}
            ours = {each.hotkey: own.weights[each.hotkey] * each.norm for each in admitted}
            self.findings += self._fairness.add(theirs, ours, trust_in(self._ctx.ranking.table, stated))
        now.clock.adopt(record.seconds)  # the planner needs them if this validator takes over

        # the audits refer to the aggregate of the step that was taken, which is the leader's
        values = self._ctx.training.aggregate.flat if record.applied else None
        aggregated = replace(decided.aggregated, combined=replace(own, values=values, weights=stated))
        return Stepped(replace(decided, aggregated=aggregated), record)

    async def conclude(self, decided: Decided, record: RoundRecord) -> RoundRecord:
        """See `Role`."""
        await self._before_saving()
        await off_loop(take_slots, self._ctx.directory.ledger, record)
        if _is_last(self._ctx.lengthened, record, Stepped(decided, record).position):
            return with_openings(record, cancel_checks(self._ctx))
        return record

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """Leave the receipts in the ledger: the leader delivers its own."""


def _is_last(config: ValidatorConfig, record: RoundRecord, position: Position) -> bool:
    """Whether a round finishes its run: by the run's length, or as the closing round of an early stop."""
    planned = Position(position.round, position.before, sum(miner.tokens for miner in record.miners))
    is_called_last = record.plan is not None and record.plan.limit == "end"
    return is_over(config, position) or (is_called_last and not is_over(config, planned))


class _SkippedBufferError(Exception):
    """The rule takes sequences from a buffer that the stated deal does not use."""


def check_deal(record: RoundRecord, deck: Deck, corpus: Corpus, ledger: Ledger) -> list[Finding]:
    """Compare the deal of the next round with the one that follows from `deck`, which the `ledger`'s rounds left.

    A deal gives out the sequences of an epoch by the rule of `data.dealing`. Checking it takes the earlier records and
    the data set, which evidence does not hold, so a finding is only the follower's word. Blocking.
    """
    if not record.deal:
        return []
    # Only a deal states what is left of the epoch, so after a round without one, two validators' decks may differ.
    previous = next(ledger.newest(), None)
    if previous is not None and not previous.deal:
        return []
    try:
        if corpus.manifest.shuffled and _dealt_again(record.deal, deck, corpus) == record.deal:
            corpus.prefetch_buffers(record.deal.rest.unread)
            return []
    except CorpusError as error:
        _LOGGER.warning("the sequences of round %d are not checked: %s", record.round, error)
        return []
    return [Finding("wrong_data", "its deal does not follow from the records before it", proof=False)]


def _dealt_again(stated: Deal, deck: Deck, corpus: Corpus) -> Deal | None:
    """Deal the amounts of `stated` from `deck`; None if that needs other buffers. Raises CorpusError."""
    wanted = {slot: count_sequences(ranges) for slot, ranges in stated.orders.items()}
    ahead = {slot: count_sequences(ranges) for slot, ranges in stated.rest.reserved.items()}
    used = {each.buffer for ranges in (*stated.orders.values(), *stated.rest.reserved.values()) for each in ranges}

    def size(buffer: int) -> int:
        sequences = corpus.size(buffer)
        if sequences and buffer not in used:  # else one huge amount would make this validator read without end
            raise _SkippedBufferError
        return sequences

    try:
        return deal(deck, wanted, ahead, buffers=corpus.manifest.buffers, size=size)
    except _SkippedBufferError:
        return None


# --- Bring a follower's ledger to the leader's: keep the rounds that both have, discard the others, and add the
# missing.
# The added rounds are the leader's word. Their audits are left out, so that a follower pays only by its own.


async def common_round(leader: Leader, ledger: Ledger, compare: Callable[[Envelope], Awaitable[None]]) -> int:
    """Return the last round that both ledgers have alike; `compare` gets the leader's statement of each that is tried.

    Raises OutOfStepError if the leader's history is invalid.
    """
    alike, most = 0, min(await off_loop(ledger.last_round), (await leader.history(0, 0)).last)
    number = most
    while alike < most:
        found = (await leader.history(number - 1, 1)).rounds
        if not found:
            raise OutOfStepError(f"it no longer has round {number}")
        _, signed = _read(found[0], number)
        if signed.statement:
            await compare(signed.statement)
        ours = await off_loop(ledger.statements.of, number)
        same = ours.head == signed.head and _digest(ours) == _digest(signed)
        alike, most = (number, most) if same else (alike, number - 1)
        number = (alike + most + 1) // 2
    return alike


def _digest(signed: Signed) -> str | None:
    return statement_digest(signed.statement) if signed.statement else None


def add_past(ctx: RunContext, rounds: tuple[PastRound, ...]) -> None:
    """Commit the next rounds of the leader's history. Blocking. Raises OutOfStepError if they are not the next."""
    ledger = ctx.directory.ledger
    if not rounds:
        raise OutOfStepError("its history ends before its checkpoint")
    for past in rounds:
        last = ledger.last_round()
        record, signed = _read(past, last + 1)
        if last and record.parent != ledger.model_after(last):
            raise OutOfStepError("its history has changed")
        unaudited = msgspec.structs.replace(no_evidence(ctx.config.ranking), period=record.evidence.period)
        _drop_ended_checks(ctx, record)
        note_round(ctx, record)
        take_slots(ledger, record)
        commit_round(ctx, msgspec.structs.replace(record, evidence=unaudited), signed, with_receipts=False)


def _drop_ended_checks(ctx: RunContext, record: RoundRecord) -> None:
    """Forget the exact checks that a missed round has settled or replaced; the next round cancels them."""
    ended = {opening.hotkey for opening in record.evidence.openings or ()}
    ended |= {draw.hotkey for draw in record.evidence.draws or ()}
    ctx.checks.held = {hotkey: check for hotkey, check in ctx.checks.held.items() if hotkey not in ended}


def take_slots(ledger: Ledger, record: RoundRecord) -> None:
    """Give the miners the slots that they had in the leader's round. Blocking."""
    ledger.renew_leases({miner.hotkey: miner.slot for miner in record.miners}, record.round)


def _read(past: PastRound, number: int) -> tuple[RoundRecord, Signed]:
    try:
        record, statement = decode_record(past.record), decode(past.statement, Envelope) if past.statement else None
    except (PeerError, msgspec.DecodeError, UnicodeError) as error:
        raise OutOfStepError(f"its round {number} cannot be read: {error}") from error
    if record.round != number:
        raise OutOfStepError(f"it sends round {record.round} for round {number}")
    return record, Signed(record.term or 0, past.ledger_head, statement)
