"""A follower's part of a round: it takes the answers and the step from what the leader has signed, and checks them."""

from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace

from fedgpt2.config import ValidatorConfig
from fedgpt2.data.corpus import local
from fedgpt2.event_loop import off_loop
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.round_record import RoundRecord
from fedgpt2.run.ledger.statements import Signed
from fedgpt2.types import WorkId
from fedgpt2.validator.aggregation.interface import Terms
from fedgpt2.validator.audit.sequences import assigned_targets
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.exact_checks import cancel_checks, with_openings
from fedgpt2.validator.followers.blob_folder import BlobFolder
from fedgpt2.validator.followers.catch_up import take_slots
from fedgpt2.validator.followers.deal_check import check_deal
from fedgpt2.validator.followers.fairness import Fairness
from fedgpt2.validator.followers.replay import Replay, terms_of
from fedgpt2.validator.followers.signed_round import Finding, SignedRound
from fedgpt2.validator.plan.schedule import Position, is_over
from fedgpt2.validator.ranking.table import trust_in
from fedgpt2.validator.round_roles import Stated
from fedgpt2.validator.round_state import Aggregated, Decided, ExactChecks, RoundState, Stepped
from fedgpt2.validator.step.admission import AdmissionResult
from fedgpt2.validator.step.update import Step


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
            return with_openings(record, cancel_checks(self._ctx.checks))
        return record

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """Leave the receipts in the ledger: the leader delivers its own."""


def _is_last(config: ValidatorConfig, record: RoundRecord, position: Position) -> bool:
    """Whether a round finishes its run: by the run's length, or as the closing round of an early stop."""
    planned = Position(position.round, position.before, sum(miner.tokens for miner in record.miners))
    is_called_last = record.plan is not None and record.plan.limit == "end"
    return is_over(config, position) or (is_called_last and not is_over(config, planned))
