"""The leader's part of a round: it sends the orders (`round_orders`), admits the answers, and chooses the step.

This module takes values from the parts of the running validator (`RunContext`) and gives them to the steps, which know
nothing of these parts. A round without an admitted contribution ends before the step and is not committed.
"""

import dataclasses
from collections.abc import Sequence
from contextlib import nullcontext
from functools import partial
from statistics import fmean

from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.event_loop import beside
from fedgpt2.network.link.interface import OrderResult
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import Bytes, RoundRecord
from fedgpt2.run.ledger.ledger import Admission
from fedgpt2.run.ledger.stored_end import EndCause
from fedgpt2.types import Digest
from fedgpt2.validator.aggregation.interface import Terms
from fedgpt2.validator.audit.budget import Checks, draw_checks
from fedgpt2.validator.audit.friend_checks import are_friends, draw_friend_checks
from fedgpt2.validator.audit.sequences import draw_scoring
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.exact_checks import choose_checks, with_openings
from fedgpt2.validator.miners.outage import NoGradientError
from fedgpt2.validator.miners.time_limit import order_stretches, wait_limit
from fedgpt2.validator.mode import Judged
from fedgpt2.validator.plan.schedule import Position, is_over, server_rate
from fedgpt2.validator.ranking.rule import Doubts
from fedgpt2.validator.ranking.table import distrusted, doubts_in, no_evidence
from fedgpt2.validator.ranking.verified.account import PROBATION
from fedgpt2.validator.round_orders import PreparedRound
from fedgpt2.validator.round_roles import Stated
from fedgpt2.validator.round_state import Aggregated, Decided, RoundState, Stepped, admitted_in
from fedgpt2.validator.step.admission import AdmissionResult, admit
from fedgpt2.validator.step.loss_gate import try_step
from fedgpt2.validator.step.update import Step, choose_rule, prepare_step
from fedgpt2.validator.trust import table_before


class Leading:
    """The `Role` of the leader in one round. Raises a SetupError, such as NoGradientError."""

    def __init__(self, ctx: RunContext, now: RoundState, prepared: PreparedRound, judged: Judged | None = None) -> None:
        """Lead a round whose orders are written.

        `ctx`: the validator's parts.
        `now`: its number, clock and threads.
        `prepared`: its miners, plan and orders.
        `judged`: the rest of the round before, which may still be running.
        """
        self.now = now
        self.aggregate = ctx.training.aggregate.flat
        self.must_save = False
        self.stated: Stated | None = None
        self._ctx = ctx
        self._judged = judged
        self._prepared = prepared

    async def collect(self) -> list[OrderResult]:
        """Send the orders; return the results once the round before is committed, too."""
        if self._judged is None:
            return await self._send()
        received = await beside(self._judged, self._send())
        self.now.clock.mark_waited(self._judged.result().seconds)
        return received

    async def admit(self, received: Sequence[OrderResult]) -> list[AdmissionResult]:
        """Check the contributions, and store the digests of the admitted ones before anything is drawn from them."""
        ctx = self._ctx
        now = self.now
        doubted = distrusted(ctx.ranking.table, self._prepared.roster.slots)
        lease = ctx.directory.buffers.lease
        rows = ctx.training.contributions.row
        results = await now.work("admit", admit, received, ctx.config.limits, lease, doubted, rows=rows)
        gradients = admitted_in(results)
        admitted = [Admission(each.hotkey, each.issued.work_id, each.digest, each.issued.tokens) for each in gradients]
        await now.work("admit", ctx.directory.ledger.admit, now.number, now.attempt, admitted)
        return results

    def terms(self, results: Sequence[AdmissionResult]) -> Terms:
        """Return the round's aggregation rule, and the number of hostile contributions that it must tolerate."""
        return choose_rule(self._prepared.roster.quorum(self._ctx.config.aggregation.rule), results)

    async def choose_step(self, aggregated: Aggregated) -> Decided:
        """Draw the round's checks; if the loss gate is among them, let it test the step on secret text."""
        ctx = self._ctx
        now = self.now
        config = ctx.config
        training = ctx.training
        plan = self._prepared.plan.record
        loss = training.evaluation.loss
        checks = await self._draw_checks(aggregated)

        # also without contributions: if the model has diverged, the run ends here, because asking again would not help
        scoring = None
        if checks.gate:
            windows = checks.gate_windows or config.run.score_windows
            scoring = await now.work("gate", draw_scoring, ctx.corpus, aggregated.seed, windows, loss)
        if not aggregated.admitted:
            raise NoGradientError(now.number, aggregated.results)
        initial_val_loss = None
        if now.number == 1:
            initial_val_loss = await now.work("evaluate", ctx.validation.initial)

        await now.work("step", training.follow, plan)
        combined = await now.work("step", prepare_step, training, aggregated.combined)
        if combined.reason:
            step = Step(applied=False, reason=combined.reason)
        else:
            step = Step(applied=True, lr=server_rate(config, aggregated.position, plan))
        if step.applied and scoring is not None:
            trial = partial(training.trial, windows=scoring.windows)
            step = await now.work("gate", try_step, config.aggregation, trial, lr=step.lr, before=scoring.train_loss)
        is_last = self._is_last(aggregated.position) and not combined.reason
        if is_last:
            # followers cancel what this record leaves open, so a cheat would stall until now
            await ctx.uploads.end(config.round.deadline)
        exact = choose_checks(ctx.checks, aggregated, self._doubts(aggregated))
        if is_last and exact.draws:  # after the step, nothing can be saved until their uploads have ended
            await now.work("checkpoint", ctx.directory.save_last, training, config.checkpoint.keep)
        aggregated = dataclasses.replace(aggregated, combined=combined)
        return Decided(aggregated, step, checks, scoring, initial_val_loss, exact)

    async def take_step(self, decided: Decided) -> Stepped:
        """Change the weights, and write the first part of the round's record."""
        model = await self.now.work("step", self._step, decided.step)
        return Stepped(decided, self._record(decided, model))

    async def conclude(self, decided: Decided, record: RoundRecord) -> RoundRecord:
        """Add the roster, the group's gain, and the windows of the loss gate; at the run's end, the last checks."""
        ctx = self._ctx
        ctx.uploads.pull()
        if ctx.checks.held and self._is_last(Stepped(decided, record).position):
            await ctx.uploads.end_unless_stopped(ctx.config.round.deadline, ctx.stop)
            record = with_openings(record, await ctx.checker.finish(self.now, decided.aggregated.seed))
        gate_picks = decided.scoring.picks if decided.scoring else ()
        picks = max(record.evidence.picks, gate_picks, key=len)  # the shorter is the beginning of the longer
        ordered = self._prepared.roster
        trust = self._prepared.planner.selector.trust([issued.miner for issued in self._prepared.orders])
        statuses = ordered.with_audits(distrusted(ctx.ranking.table, ordered.slots), trust).statuses
        roster = {each: status for each, status in statuses.items() if status is not MinerStatus.WAITING}
        return replace(
            record,
            roster=roster,
            gain=self._prepared.selection.gain or UNSET,
            evidence=replace(record.evidence, picks=picks),
        )

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """Send the receipts of the committed round to the miners, in the background."""
        self._ctx.directory.outbox.add(receipts)
        self._ctx.collector.deliver()

    def _is_last(self, position: Position) -> bool:
        """Whether this round finishes the run, so that no later one can settle its checks."""
        return self._ctx.ending.cause is EndCause.EARLY_STOP or is_over(self._ctx.lengthened, position)

    def _doubts(self, aggregated: Aggregated) -> Doubts:
        return doubts_in(table_before(self._ctx.config.ranking, self._ctx.ranking.table, aggregated))

    async def _draw_checks(self, aggregated: Aggregated) -> Checks:
        ctx = self._ctx
        now = self.now
        admitted = aggregated.admitted
        miners = [each.issued.miner for each in admitted]
        doubts = self._doubts(aggregated)
        trust = self._prepared.planner.selector.trust(miners)
        reduced_in = ctx.workload.reduced_in
        if trust and are_friends(ctx.config, admitted):
            draw = partial(draw_friend_checks, doubts=doubts, is_alert=reduced_in == now.number - 1)
            return await now.work("aggregate", draw, ctx.config, admitted, aggregated.seed)
        was_reduced = reduced_in is not None and now.number - reduced_in <= PROBATION
        is_checked_alone = ctx.policy.doubts_own_miners and all(miner.own for miner in miners)
        is_alert = was_reduced or is_checked_alone
        return draw_checks(ctx.config, admitted, aggregated.seed, doubts=doubts, trust=trust, is_alert=is_alert)

    def _loss_to_report(self, decided: Decided) -> float:
        """Return the round's training loss: the host's, as in direct rounds, or else that on the loss gate's text."""
        hosts = decided.checks.hosts
        if decided.scoring and not (hosts and self._ctx.policy.reports_own_loss):
            return decided.scoring.train_loss
        results = [each.result for each in decided.aggregated.results]
        answers = [each.received for each in results if each.issued.miner.hotkey in hosts]
        return fmean(answer.contribution.claimed_loss for answer in answers if answer)

    async def _send(self) -> list[OrderResult]:
        """Send all orders at once; collect until enough miners have answered (the quorum) or the time is up."""
        ctx = self._ctx
        prepared = self._prepared
        blobs = {Digest(blob.ref.digest): blob for blob in (*prepared.snapshot.every_blob, *ctx.orders.documents)}
        lasting = ctx.training.versions.lasting
        limit = wait_limit(ctx.config, prepared.roster, prepared.plan.record, ctx.workload, lasting=lasting)
        if ctx.corpus.manifest.longest:
            stretches = await self.now.work("snapshot", order_stretches, ctx.corpus, prepared.orders)
            limit = dataclasses.replace(limit, stretches=stretches)
        with ctx.mirror.serving(prepared.snapshot.refs, lasting=lasting) if ctx.mirror else nullcontext():
            received = await ctx.collector.collect(prepared.orders, blobs, limit)
        self.now.clock.mark_collected([each.traffic for each in received])
        return received

    def _step(self, step: Step) -> Digest:
        """Take the prepared step, if there is one; return the digest of the weights that miners get. Blocking."""
        training = self._ctx.training
        if step.applied:
            training.step(step.lr)
        model = training.versions.digest()
        self._ctx.listener.stepped()
        return model

    def _record(self, decided: Decided, model: Digest) -> RoundRecord:
        ctx = self._ctx
        now = self.now
        step = decided.step
        combined = decided.aggregated.combined
        miners = decided.miner_records()
        plan = self._prepared.plan.record
        if ctx.ending.cause is EndCause.EARLY_STOP:  # followers must know that the round is the last
            plan = replace(plan, limit="end")
        return RoundRecord(
            round=now.number,
            attempt=now.attempt,
            term=ctx.orders.term.number or UNSET,
            parent=self._prepared.snapshot.model,
            model=model,
            applied=step.applied,
            reason=step.reason.value if step.reason else None,
            train_loss=self._loss_to_report(decided),
            initial_val_loss=decided.initial_val_loss,
            lr=step.lr,
            norm=combined.norm,
            rule=combined.by.rule,
            f=combined.by.f,
            gate=step.gate,
            tokens=sum(miner.tokens for miner in miners if miner.admitted),
            plan=plan,
            deal=self._prepared.deal or UNSET,
            seconds=now.clock.seconds(),
            bytes=Bytes.of(miners),
            miners=miners,
            evidence=decided.exact.added_to(no_evidence(ctx.config.ranking)),
        )
