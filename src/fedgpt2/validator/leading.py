"""The leader's part of a round: it selects the miners, orders their work, and decides on the step.

This module takes values from the parts of the running validator (`RunContext`) and gives them to the steps, which know
nothing of these parts. A round without an admitted contribution ends before the step and is not committed.
"""

import dataclasses
from asyncio import Future
from collections.abc import Mapping, Sequence
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from statistics import fmean

from msgspec import UNSET
from msgspec.structs import replace

from fedgpt2.config.conditions import may_stream
from fedgpt2.errors import CorpusError
from fedgpt2.event_loop import beside
from fedgpt2.network.link.base import ConnectedMiner, IssuedOrder, OrderResult
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.deal import Deal, Deck
from fedgpt2.protocol.messages import Receipt
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import Bytes, Gain, RoundRecord
from fedgpt2.reporting.ledger.ledger import Admission
from fedgpt2.training.algorithms import way_of
from fedgpt2.types import Digest, Hotkey
from fedgpt2.validator.aggregation.base import Terms
from fedgpt2.validator.audit.budget import draw_checks, is_host
from fedgpt2.validator.audit.judging import trust_of
from fedgpt2.validator.candidate import candidate_weights, is_predictable
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.first_round import first_miners
from fedgpt2.validator.miners.outage import NoGradientError
from fedgpt2.validator.miners.roster import Known, Roster, select
from fedgpt2.validator.miners.time_limit import wait_limit
from fedgpt2.validator.plan.arrangement import measured_gain, to_recall
from fedgpt2.validator.plan.choosing import Group
from fedgpt2.validator.plan.planner import Plan
from fedgpt2.validator.plan.planning import (
    encode_plan,
    fair_orders,
    offers_of,
    plan_for,
    planned_miners,
    run_for,
    stored_plan,
)
from fedgpt2.validator.plan.schedule import Position, instructions, is_over, server_rate
from fedgpt2.validator.plan.supply import Supply
from fedgpt2.validator.plan.workload import Lead
from fedgpt2.validator.ranking.table import distrusted, doubts_in, no_evidence
from fedgpt2.validator.ranking.verified.accounts import PROBATION
from fedgpt2.validator.roles import Stated
from fedgpt2.validator.round_state import Clock, RoundState
from fedgpt2.validator.speculation import NextRound, Speculator
from fedgpt2.validator.step.admission import AdmissionResult, admit
from fedgpt2.validator.step.held_out import Scoring, draw_scoring
from fedgpt2.validator.step.training import Snapshot
from fedgpt2.validator.step.update import Step, choose_rule, prepare_step, try_step

__all__ = ["Judged", "Leading"]

Judged = Future[RoundRecord]
"""A running `judge_round`; its result is the record of the round."""


class Leading:
    """The `Role` of the leader in one round. Raises a SetupError, such as NoMinersError or NoGradientError."""

    # set by the methods, in this order
    _shuffles: bool  # whether the round deals out sequences of the epoch
    _roster: Roster
    _plan: Plan
    _deal: Deal | None
    _snapshot: Snapshot
    _scoring: Scoring | None = None  # stays None if the loss gate is not drawn
    _train_loss: float
    _initial_val_loss: float | None = None  # before the first step; only in round 1

    def __init__(
        self, ctx: RunContext, number: int, attempt: int, judged: Judged | None = None, *, everyone: bool = False
    ) -> None:
        """`judged`: the `judge_round` of the round before, which may still be running; `everyone`: see `select`."""
        self.now = RoundState(number, attempt)
        self.aggregate = ctx.training.aggregate.flat
        self.must_save = False
        self.stated: Stated | None = None
        self._ctx = ctx
        self._judged = judged
        self._everyone = everyone
        self._adapts = ctx.membership.rules.adapts and ctx.listener.reads_streaming
        self._downloading: set[Hotkey] = set()  # the miners whose last orders are still open
        self._gain: Gain | None = None

    async def collect(self) -> list[OrderResult]:
        """Order the work; return the results once the round before is committed, too."""
        ctx, now = self._ctx, self.now
        present = await ctx.collector.present(ctx.config.round.min_miners)
        if now.number == 1:
            present = first_miners(ctx.config, present)
        connected = {miner.hotkey: miner for miner in present}
        now.clock = Clock()  # the wait for miners is no part of the round
        self._shuffles = ctx.corpus.manifest.shuffled and ctx.listener.reads_deals

        downloads = ctx.collector.downloads.look()
        ctx.workload.add_downloads(downloads)
        self._downloading = {hotkey for hotkey, download in downloads.items() if not download.is_complete}
        # each selected miner gets a slot and the next sequences of the epoch; its speed and link decide how many
        self._roster = await now.work("snapshot", self._select, [*connected.values()])
        miners = [connected[hotkey] for hotkey in self._roster.slots]
        self._plan = await now.work("snapshot", self._make_plan, miners)
        self._deal = await now.work("snapshot", self._deal_out, ctx.workload.deck, self._plan, miners)

        # encode the weights once for all miners, and write the orders
        self._snapshot = await now.work("snapshot", ctx.training.snapshot, miners)
        position = Position(now.number, ctx.workload.tokens)
        orders = await now.work("snapshot", self._write_orders, position, self._plan, self._deal, miners)
        left_out = self._plan.record.left_out
        self._tell_excluded(connected, left_out)
        self._roster = self._roster.with_orders({issued.miner.hotkey for issued in orders}, left_out)

        async with self._speculating(miners, orders):
            if self._judged is None:
                return await self._send(orders)
            received = await beside(self._judged, self._send(orders))
        now.clock.mark_waited(self._judged.result().seconds)
        return received

    async def admit(self, received: Sequence[OrderResult]) -> list[AdmissionResult]:
        """Check the contributions, and store the digests of the admitted ones before anything is drawn from them."""
        ctx, now, asked = self._ctx, self.now, self._roster.slots
        doubted = distrusted(ctx.ranking.table, asked)
        self._roster = self._roster.with_audits(doubted, trust_of(ctx, [each.issued.miner for each in received]) or {})
        lease, rows = ctx.directory.buffers.lease, ctx.training.contributions.row
        results = await now.work("admit", admit, received, ctx.config.limits, lease, doubted, rows=rows)
        gradients = [each.gradient for each in results if each.gradient is not None]
        admitted = [Admission(each.hotkey, each.issued.work_id, each.digest, each.issued.tokens) for each in gradients]
        await now.work("admit", ctx.directory.ledger.admit, now.number, now.attempt, admitted)
        return results

    def terms(self) -> Terms:
        """See `Role`."""
        return choose_rule(self._roster.quorum(self._ctx.config.aggregation.rule), self.now.results)

    async def choose_step(self) -> Step:
        """Draw the round's checks; if the loss gate is among them, let it test the step on secret text."""
        ctx, now, config, training = self._ctx, self.now, self._ctx.config, self._ctx.training
        loss = training.evaluation.loss
        self._draw_checks()
        # also without contributions: if the model has diverged, the run ends here, because asking again would not help
        if now.checks.gate:
            self._scoring = await now.work("gate", draw_scoring, ctx.corpus, now.seed, config.run.score_windows, loss)
        if not now.admitted:
            raise NoGradientError(now.number, now.results)
        self._train_loss = self._loss_to_report()
        if now.number == 1:
            self._initial_val_loss = await now.work("evaluate", loss, ctx.report)

        await now.work("step", training.follow, self._plan.record)
        now.combined = await now.work("step", prepare_step, training, now.combined)
        if now.combined.reason:
            return Step(applied=False, reason=now.combined.reason)
        lr = server_rate(config, now.position, self._plan.record)
        if self._scoring is None:
            return Step(applied=True, lr=lr)
        trial = partial(training.trial, windows=self._scoring.windows)
        return await now.work("gate", try_step, config.aggregation, trial, lr=lr, before=self._scoring.train_loss)

    async def take_step(self) -> RoundRecord:
        """See `Role`."""
        return self._record(await self.now.work("step", self._step))

    async def conclude(self, record: RoundRecord) -> RoundRecord:
        """Add the roster, the group's gain, and the windows of the loss gate."""
        gate_picks = self._scoring.picks if self._scoring else ()
        picks = max(record.evidence.picks, gate_picks, key=len)  # the shorter is the beginning of the longer
        roster = {each: status for each, status in self._roster.statuses.items() if status is not MinerStatus.WAITING}
        return replace(record, roster=roster, gain=self._gain or UNSET, evidence=replace(record.evidence, picks=picks))

    def deliver(self, receipts: Sequence[Receipt]) -> None:
        """See `Role`."""
        self._ctx.directory.outbox.add(receipts)
        self._ctx.collector.deliver()

    def _draw_checks(self) -> None:
        ctx, now = self._ctx, self.now
        miners = [each.issued.miner for each in now.admitted]
        reduced_in = ctx.workload.reduced_in
        was_reduced = reduced_in is not None and now.number - reduced_in <= PROBATION
        # a run that has no direct rounds has asked for checks of the operator's own work too
        is_checked_alone = not ctx.directory.direct and all(miner.own for miner in miners)
        now.checks = draw_checks(
            ctx.config,
            now.admitted,
            now.seed,
            doubts=doubts_in(ctx.ranking.table.under(ctx.config.ranking)),
            trust=trust_of(ctx, miners) or {},
            is_alert=was_reduced or is_checked_alone,
        )

    def _loss_to_report(self) -> float:
        """Return the round's training loss: the host's, as in direct rounds, or else that on the loss gate's text."""
        now = self.now
        if self._scoring and not (now.checks.hosts and self._ctx.directory.direct):
            return self._scoring.train_loss
        answers = [each.result.received for each in now.results if each.result.issued.miner.hotkey in now.checks.hosts]
        return fmean(answer.contribution.claimed_loss for answer in answers if answer)

    def _select(self, connected: Sequence[ConnectedMiner]) -> Roster:
        """Select the miners, and store the leases of their slots. Blocking."""
        ctx, number, ledger = self._ctx, self.now.number, self._ctx.directory.ledger
        recalled: set[Hotkey] = set()
        if self._adapts:
            run = run_for(ctx.config, ctx.workload, ctx.corpus)
            verified = self._verified(connected)
            recalled = to_recall(ctx.results, run, {each.hotkey for each in connected}, verified)
            self._gain = measured_gain(ctx.results, ctx.workload, run, verified)
        known = Known(
            membership=ctx.membership,
            table=ctx.ranking.table,
            own={each.hotkey for each in connected if each.own},
            awaited=[] if ctx.config.codec.planned else [m.hotkey for m in connected if m.loopback or not self._adapts],
            recalled=recalled,
            leases=ledger.leases(),
            planned=planned_miners(ledger.plan(number)),
        )
        roster = select(ctx.config, [each.hotkey for each in connected], number, known, everyone=self._everyone)
        if roster.leased:
            ledger.renew_leases(roster.leased, number)
        if self._everyone or roster.slots.keys() <= self._downloading:  # a round needs somebody with an order
            self._downloading = set()
        self._downloading &= roster.slots.keys()
        return roster

    def _verified(self, miners: Sequence[ConnectedMiner]) -> dict[Hotkey, float]:
        """Return the share of its work that checks confirm, for each miner with a log; traces are too noisy."""
        trust = trust_of(self._ctx, [miner for miner in miners if miner.writes_log]) or {}
        return {hotkey: each.share for hotkey, each in trust.items()}

    def _make_plan(self, miners: Sequence[ConnectedMiner]) -> Plan:
        """Return the round's stored plan if it is for these miners; else store the drafted or a new one. Blocking."""
        ctx = self._ctx
        position = Position(self.now.number, ctx.workload.tokens)
        drafted = ctx.speculator.take_plan(position, self._roster.slots) if ctx.speculator else None
        plan = stored_plan(ctx.directory.ledger.plan(position.round), self._roster.slots)
        if plan is None or (plan.record.streaming and not self._can_stream(plan, miners)):
            plan = drafted if drafted and self._speculator() else self._new_plan(position, miners)
            ctx.directory.ledger.store_plan(position.round, encode_plan(plan))
        return plan

    def _new_plan(self, position: Position, miners: Sequence[ConnectedMiner]) -> Plan:
        ctx = self._ctx
        speculator = self._speculator()
        audited = ctx.training.meter.audits(miners)
        has_host = any(is_host(ctx.config, miner) for miner in miners)
        checked = doubts_in(ctx.ranking.table.under(ctx.config.ranking)).checked if has_host else None
        verified = self._verified(miners)
        group = Group(miners, self._roster, ctx.membership, ctx.results, verified, checked, ctx.directory.direct)
        return plan_for(
            ctx.config,
            dataclasses.replace(ctx.workload, tokens=position.before),
            self._supply(miners),
            number=position.round,
            timed=ctx.timed,
            trust=trust_of(ctx, miners) or {},
            offers=offers_of(ctx.config, miners),
            bounds=fair_orders(ctx.config, miners) if audited else {},
            audited=audited,
            may_close=not self._everyone,
            group=group if self._adapts else None,
            downloading=self._downloading,
            overheads=speculator.overheads if speculator else None,
        )

    def _supply(self, miners: Sequence[ConnectedMiner]) -> Supply:
        corpus = self._ctx.corpus
        dealt_to = {miner.hotkey for miner in miners if miner.knows_epochs and self._shuffles}
        return Supply(corpus, self._roster.slots, dealt_to, self._ctx.workload.failed)

    def _deal_out(self, deck: Deck, plan: Plan, miners: Sequence[ConnectedMiner]) -> Deal | None:
        """Take the sequences of the planned orders from `deck`. Blocking."""
        seq_len = self._ctx.corpus.manifest.seq_len
        named = plan.record.next_tokens
        ahead = {miner.hotkey: named.get(miner.hotkey, 0) // seq_len for miner in miners if miner.computes_ahead}
        return self._supply(miners).deal(deck, plan.windows, ahead)

    def _can_stream(self, plan: Plan, miners: Sequence[ConnectedMiner]) -> bool:
        """Whether a stored plan for streaming is still possible; settings and software may have changed."""
        asked = [each for each in miners if plan.windows[each.hotkey]]
        stream = plan.record.streaming
        is_duplex = stream and stream.patience is not UNSET
        # released followers, which read no deals, also refuse a record with one of these fields
        if stream and (is_duplex or stream.outer_lr) and not self._shuffles:
            return False
        # nobody has answered the last attempt, perhaps for lack of the memory or the time for all fragments
        if stream and stream.is_closing and self._everyone:
            return False
        if is_duplex and not all(each.duplex for each in asked):
            return False
        return self._adapts and may_stream(self._ctx.config) and all(each.streams for each in asked)

    def _write_orders(
        self, position: Position, plan: Plan, deal: Deal | None, miners: Sequence[ConnectedMiner]
    ) -> list[IssuedOrder]:
        """Write the orders of the plan. Blocking."""
        ctx = self._ctx
        snapshot = self._snapshot
        planned = Position(position.round, position.before, sum(plan.windows.values()) * ctx.corpus.manifest.seq_len)
        audited = miners if ctx.training.meter.audits(miners) else ()
        leads = ctx.workload.leads if way_of(ctx.config, plan.record).continuous else ctx.workload.ahead
        logs = {each.hotkey: leads.get(each.hotkey, Lead()).tokens for each in audited if each.writes_log}
        return ctx.orders.write(
            number=position.round,
            attempt=self.now.attempt,
            parent=snapshot.model,
            state=snapshot.refs,
            chosen=[(miner, self._roster.slots[miner.hotkey]) for miner in miners],
            instructions=instructions(ctx.config, planned, plan.record),
            windows=plan.windows,
            mirrors=self._mirrors(),
            substitutes=[blob.ref for blob in snapshot.substitutes],
            transfers=plan.record.transfers or None,
            logs=logs,
            deal=deal,
            brief=dict.fromkeys(ctx.workload.current, tuple(blob.ref for blob in snapshot.brief)),
        )

    def _mirrors(self) -> dict[Hotkey, Mirror]:
        """Return the mirror for each miner that may use it."""
        ctx = self._ctx
        # The round does not wait for a joining miner. So an upload that must end with the round would give it nothing,
        # while a part of a direct transfer tells the planner the speed of its link.
        direct = () if ctx.training.versions.lasting else self._roster.having(MinerStatus.JOINING)
        return {hotkey: ctx.mirror for hotkey in self._roster.slots if ctx.mirror and hotkey not in direct}

    def _speculator(self) -> Speculator | None:
        """Return the speculator, if all selected miners share memory and all followers can read their claimed times."""
        speculator = self._ctx.speculator
        possible = speculator and speculator.reaches(self._roster.slots) and self._ctx.listener.reads_streaming
        return speculator if possible else None

    def _speculating(
        self, miners: Sequence[ConnectedMiner], orders: Sequence[IssuedOrder]
    ) -> AbstractAsyncContextManager[None]:
        """Return a context in which the miners get the drafts and the candidate weights of the next round, if any."""
        ctx = self._ctx
        plan = self._plan.record
        speculator = self._speculator()
        if not (speculator and len(orders) == len(miners) and is_predictable(ctx, plan, len(orders))):
            return nullcontext()
        self.now.speculates = True
        position = Position(self.now.number, ctx.workload.tokens, sum(issued.tokens for issued in orders))
        lr = server_rate(ctx.config, position, plan)
        quorum = self._roster.quorum(ctx.config.aggregation.rule)
        candidate = partial(candidate_weights, ctx, orders=orders, plan=plan, quorum=quorum, lr=lr)
        return speculator.during(orders, self._judged, partial(self._draft_after, position, miners), candidate)

    def _draft_after(self, present: Position, miners: Sequence[ConnectedMiner]) -> NextRound | None:
        """Plan the next round for the same miners, without storing anything; None if there is none. Blocking."""
        if is_over(self._ctx.config, present):
            return None
        position = Position(present.round + 1, present.after)
        stored = stored_plan(self._ctx.directory.ledger.plan(position.round), self._roster.slots)
        try:
            plan = stored or self._new_plan(position, miners)
            deal = self._deal_out(self._deal.rest if self._deal else self._ctx.workload.deck, plan, miners)
            return NextRound(position, plan, self._write_orders(position, plan, deal, miners))
        except CorpusError:  # the present round has its text; the next one meets this error itself, and reports it
            return None

    def _tell_excluded(self, connected: Mapping[Hotkey, ConnectedMiner], left_out: Mapping[Hotkey, str]) -> None:
        """Tell the miners that get no orders from this round on why; `left_out`: the plan's reasons."""
        ctx, suspended = self._ctx, MinerStatus.SUSPENDED
        for hotkey in sorted(left_out.keys() & self._roster.slots.keys()):
            ctx.collector.tell(connected[hotkey], left_out[hotkey])
        for hotkey in sorted(self._roster.having(suspended)):
            member = self._roster.members[hotkey]
            if member.stay.last == self.now.number - 1:
                why = f"{suspended.words} until round {member.suspended_until}: {suspended.meaning}"
                ctx.collector.tell(connected[hotkey], why)

    async def _send(self, orders: Sequence[IssuedOrder]) -> list[OrderResult]:
        """Send all orders at once; collect until enough miners have answered (the quorum) or the time is up."""
        ctx = self._ctx
        blobs = {Digest(blob.ref.digest): blob for blob in (*self._snapshot.every_blob, *ctx.orders.documents)}
        lasting = ctx.training.versions.lasting
        limit = wait_limit(ctx.config, self._roster, self._plan.record, ctx.workload, lasting=lasting)
        with ctx.mirror.serving(self._snapshot.refs, lasting=lasting) if ctx.mirror else nullcontext():
            received = await ctx.collector.collect(orders, blobs, limit)
        self.now.clock.mark_collected([each.traffic for each in received])
        return received

    def _step(self) -> Digest:
        """Take the prepared step, if there is one; return the digest of the weights that miners get. Blocking."""
        training, step = self._ctx.training, self.now.step
        if step.applied:
            training.step(step.lr)
        model = training.versions.digest()
        self._ctx.listener.stepped()
        return model

    def _record(self, model: Digest) -> RoundRecord:
        ctx, now, miners = self._ctx, self.now, self.now.miners()
        if self._deal is None:  # released followers can read such a record, but would refuse this field
            miners = tuple(replace(miner, bytes_mirrored=UNSET) for miner in miners)
        return RoundRecord(
            round=now.number,
            attempt=now.attempt,
            term=ctx.orders.term.number or UNSET,
            parent=self._snapshot.model,
            model=model,
            applied=now.step.applied,
            reason=now.step.reason.value if now.step.reason else None,
            train_loss=self._train_loss,
            initial_val_loss=self._initial_val_loss,
            lr=now.step.lr,
            norm=now.combined.norm,
            rule=now.combined.by.rule,
            f=now.combined.by.f,
            gate=now.step.gate,
            tokens=sum(miner.tokens for miner in miners if miner.admitted),
            plan=self._plan.record,
            deal=self._deal or UNSET,
            seconds=now.clock.seconds(),
            bytes=Bytes(down=sum(miner.bytes_down for miner in miners), up=sum(miner.bytes_up for miner in miners)),
            miners=miners,
            evidence=no_evidence(ctx.config.ranking),
        )
