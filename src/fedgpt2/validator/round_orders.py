"""A leader's work before the orders of a round leave: select the miners, plan, draw the data, and write the orders."""

import dataclasses
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from msgspec import UNSET, UnsetType, structs

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.data.corpus import local
from fedgpt2.errors import CorpusError
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.deal import Deal, Deck
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import Gain, Lengthening
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.audit.budget import is_unaudited
from fedgpt2.validator.audit.friend_checks import mean_check_share, trusts_friends
from fedgpt2.validator.audit.trace_statistics import fair_orders
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.notices.run_length import is_news, length_notice, needed_length
from fedgpt2.validator.plan.candidates import Group
from fedgpt2.validator.plan.cannot_stream import may_wait, reasons_to_wait, verified_work
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.roster import Known, Roster, is_on_retrial, queued, select
from fedgpt2.validator.plan.round_plan import Request, encode_plan, plan_for, planned_miners, stored_plan
from fedgpt2.validator.plan.run_sizes import run_for
from fedgpt2.validator.plan.schedule import Position, decays, instructions, is_over, lengthened, revised
from fedgpt2.validator.plan.speed import Lead
from fedgpt2.validator.ranking.table import doubts_in
from fedgpt2.validator.round_state import Clock, RoundState
from fedgpt2.validator.speculation import NextRound, Speculator
from fedgpt2.validator.step.weights_snapshot import Snapshot
from fedgpt2.validator.trust import trust_of


@dataclass(frozen=True)
class PreparedRound:
    """A round whose orders are written, but not yet sent."""

    selection: "Selection"
    plan: Plan
    deal: Deal | None  # the sequences of the epoch in its orders
    snapshot: Snapshot  # the weights that they name
    orders: Sequence[IssuedOrder]

    @property
    def roster(self) -> Roster:
        """The round's miners, of which only those with an order have a slot."""
        return self.selection.roster


async def prepare_round(ctx: RunContext, now: RoundState, *, everyone: bool) -> PreparedRound:
    """Wait for miners, and write their orders. Raises a SetupError, such as NoMinersError.

    `everyone`: the last attempt at this round has failed, so no miner is suspended or left out.
    """
    present = await ctx.collector.present(ctx.config.round.min_miners)
    if now.number == 1:
        present = first_miners(ctx.config, present)
    connected = {miner.hotkey: miner for miner in present}
    now.clock = Clock()  # the wait for miners is no part of the round

    downloads = ctx.collector.downloads.look()
    ctx.workload.add_downloads(downloads)
    downloading = {hotkey for hotkey, download in downloads.items() if not download.is_complete}
    # each selected miner gets a slot and the next sequences of the epoch; its speed and link decide how many
    selection = await now.work("snapshot", _select, ctx, now, connected, downloading, everyone=everyone)
    if not ctx.config.chain.netuid:  # a stranger could ask for a closing round again and again
        selection = dataclasses.replace(selection, leaving=ctx.collector.leaving())
    plan = await now.work("snapshot", selection.plan)
    deal = await now.work("snapshot", selection.deal, ctx.workload.deck, plan)

    # encode the weights once for all miners, and write the orders
    if plan.record.streaming and selection.roster.having(MinerStatus.JOINING):  # their downloads must outlast the round
        await now.work("snapshot", ctx.training.follow, plan.record)
    snapshot = await now.work("snapshot", ctx.training.snapshot, selection.miners)
    orders = await now.work(
        "snapshot", selection.orders, Position(now.number, ctx.workload.tokens), plan, deal, snapshot
    )
    left_out = plan.record.left_out
    _tell_excluded(selection, connected, left_out)
    for hotkey in left_out.keys() & selection.roster.slots.keys():
        ctx.membership.close_vacancies(hotkey, selection.roster.members)
    _note_plan(ctx, connected, plan)
    asked = {issued.miner.hotkey for issued in orders}
    is_closing = plan.record.streaming and plan.record.streaming.is_closing  # it waits for all that hold steps
    roster = selection.roster.without(ctx.outlook.waiting).with_orders(
        asked, left_out, () if is_closing else plan.outside
    )
    return PreparedRound(dataclasses.replace(selection, roster=roster), plan, deal, snapshot, orders)


@dataclass(frozen=True)
class Selection:
    """The miners that have a slot in a round. The methods derive the round's plan, data and orders."""

    ctx: RunContext
    number: int
    attempt: int
    miners: Sequence[ConnectedMiner]  # sorted by slot
    roster: Roster
    downloading: Collection[Hotkey]  # those whose last orders are still open, and which get no new ones
    everyone: bool  # see `prepare_round`
    gain: Gain | None  # of the group in the rounds before
    leaving: Collection[Hotkey] = ()  # the miners that have asked to hand in their steps, and to go

    @property
    def speculator(self) -> Speculator | None:
        """The run's speculator, if all these miners share memory with the validator."""
        speculator = self.ctx.speculator
        return speculator if speculator and speculator.reaches(self.roster.slots) else None

    def plan(self) -> Plan:
        """Return the round's stored plan if it is for these miners; else store the drafted or a new one. Blocking."""
        ctx = self.ctx
        position = Position(self.number, ctx.workload.tokens)
        drafted = ctx.speculator.take_plan(position, self.roster.slots) if ctx.speculator else None
        plan = stored_plan(ctx.directory.ledger.plan(position.round), self.roster.slots)
        if plan is None or (plan.record.streaming and not self._can_stream(plan)):
            plan = drafted if drafted and self.speculator else self._new_plan(position)
            ctx.directory.ledger.store_plan(position.round, encode_plan(plan))
        return plan

    def _new_plan(self, position: Position) -> Plan:
        ctx = self.ctx
        miners = self.miners
        speculator = self.speculator
        audited = ctx.training.meter.audits(miners)
        request = Request(
            position.round,
            group=self._group() if ctx.membership.rules.adapts else None,
            timed=ctx.timed,
            trust=trust_of(ctx, miners) or {},
            bounds=fair_orders(ctx.config, miners) if audited else {},
            overheads=speculator.overheads if speculator else None,
            downloading=self.downloading,
            audited=audited,
            may_close=not self.everyone,
            stops=ctx.ending.cause is not None,
        )
        lengthening = self._lengthening(position)
        workload = dataclasses.replace(ctx.workload, tokens=position.before)
        plan = plan_for(lengthened(ctx.config, lengthening), workload, self._supply(), request)
        return structs.replace(plan, record=structs.replace(plan.record, lengthening=lengthening))

    def _lengthening(self, position: Position) -> Lengthening | UnsetType:
        """Return what makes up for the tokens that streaming wastes. Only `train` may exceed a typed length."""
        ctx = self.ctx
        outlook = ctx.outlook
        lengthening = ctx.workload.lengthening
        if ctx.directory.direct and ctx.config.tokens and outlook.token_factor:
            left = ctx.lengthened.tokens - position.before
            seq_len = ctx.corpus.manifest.seq_len
            lengthening = revised(lengthening, outlook.token_factor, left, outlook.round_tokens, seq_len)
        return UNSET if lengthening == ctx.workload.lengthening == Lengthening() else lengthening

    def _group(self) -> Group:
        ctx = self.ctx
        miners = self.miners
        table = ctx.ranking.table.under(ctx.config.ranking)  # no newer than the one that `_trust_by_logs` reads
        trust = _trust_by_logs(ctx, miners)
        failed = {hotkey: self.roster.members[hotkey] for hotkey, each in trust.items() if not each.share}
        records = ctx.directory.ledger.records
        budget = ctx.config.run.check_budget % 1  # 1 means that checks have no limit, and not that they take all time
        return Group(
            miners,
            self.roster,
            ctx.membership,
            ctx.gain,
            trust,
            checked=doubts_in(table).checked if any(is_unaudited(ctx.config, miner) for miner in miners) else None,
            may_wait=() if self.everyone else _may_wait(ctx, miners),
            on_retrial=[hotkey for hotkey, member in failed.items() if is_on_retrial(hotkey, member, table, records)],
            outside=ctx.outlook.outside,
            leaving=self.leaving,
            parting=ctx.outlook.parting,
            check_share=mean_check_share(budget) if trusts_friends(ctx.config) else budget,
        )

    def _supply(self) -> Supply:
        dealt_to = {miner.hotkey for miner in self.miners if miner.knows_epochs}
        return Supply(local(self.ctx.corpus), self.roster.slots, dealt_to, self.ctx.workload.failed)

    def deal(self, deck: Deck, plan: Plan) -> Deal | None:
        """Take the sequences of the planned orders from `deck`. Blocking."""
        seq_len = self.ctx.corpus.manifest.seq_len
        named = plan.record.next_tokens
        ahead = {miner.hotkey: named.get(miner.hotkey, 0) // seq_len for miner in self.miners if miner.computes_ahead}
        return self._supply().deal(deck, plan.windows, ahead)

    def _can_stream(self, plan: Plan) -> bool:
        """Whether a stored plan for streaming is still possible; settings and miners may have changed."""
        asked = [each for each in self.miners if plan.windows[each.hotkey]]
        stream = plan.record.streaming
        # nobody has answered the last attempt, perhaps for lack of the memory or the time for all fragments
        if stream and stream.is_closing and self.everyone:
            return False
        if stream and not stream.is_closing and self.ctx.ending.cause:
            return False
        is_duplex = stream and stream.patience is not UNSET
        if is_duplex and not all(each.duplex for each in asked):
            return False
        return self.ctx.membership.rules.adapts and may_stream(self.ctx.config) and all(each.streams for each in asked)

    def orders(self, position: Position, plan: Plan, deal: Deal | None, snapshot: Snapshot) -> list[IssuedOrder]:
        """Write the orders of the plan. Blocking."""
        ctx = self.ctx
        miners = self.miners
        planned = Position(position.round, position.before, sum(plan.windows.values()) * ctx.corpus.manifest.seq_len)
        audited = miners if ctx.training.meter.audits(miners) else ()
        leads = ctx.workload.leads if plan.record.streaming else {}
        logs = {each.hotkey: leads.get(each.hotkey, Lead()).tokens for each in audited if each.writes_log}
        return ctx.orders.write(
            number=position.round,
            attempt=self.attempt,
            parent=snapshot.model,
            state=snapshot.refs,
            chosen=[(miner, self.roster.slots[miner.hotkey]) for miner in miners],
            instructions=instructions(ctx.config, planned, plan.record),
            windows=plan.windows,
            mirrors=self._mirrors(),
            substitutes=[blob.ref for blob in snapshot.substitutes],
            logs=logs,
            deal=deal,
            brief=dict.fromkeys(ctx.workload.current, tuple(blob.ref for blob in snapshot.brief)),
        )

    def _mirrors(self) -> dict[Hotkey, Mirror]:
        """Return the mirror for each miner that may use it."""
        ctx = self.ctx
        # The round does not wait for a joining miner. So an upload that must end with the round would give it nothing,
        # while a part of a direct transfer tells the planner the speed of its link.
        direct = () if ctx.training.versions.lasting else self.roster.having(MinerStatus.JOINING)
        return {hotkey: ctx.mirror for hotkey in self.roster.slots if ctx.mirror and hotkey not in direct}

    def draft_after(self, present: Position, dealt: Deal | None, snapshot: Snapshot) -> NextRound | None:
        """Plan the next round for the same miners, without storing anything; None if there is none. Blocking."""
        if is_over(self.ctx.lengthened, present):
            return None
        position = Position(present.round + 1, present.after)
        stored = stored_plan(self.ctx.directory.ledger.plan(position.round), self.roster.slots)
        try:
            plan = stored or self._new_plan(position)
            deal = self.deal(dealt.rest if dealt else self.ctx.workload.deck, plan)
            return NextRound(position, plan, self.orders(position, plan, deal, snapshot))
        except CorpusError:  # the present round has its text; the next one meets this error itself, and reports it
            return None


def _select(
    ctx: RunContext,
    now: RoundState,
    connected: Mapping[Hotkey, ConnectedMiner],
    downloading: set[Hotkey],
    *,
    everyone: bool,
) -> Selection:
    """Select among the `connected` miners, and store the leases of their slots. Blocking."""
    ledger = ctx.directory.ledger
    adapts = ctx.membership.rules.adapts
    if adapts and ctx.workload.stream and not everyone:
        waiting = _may_wait(ctx, connected.values())
        connected = {hotkey: miner for hotkey, miner in connected.items() if hotkey not in waiting}
    gain = None
    if adapts:
        later = queued([*connected.values()], ctx.membership, ctx.config.round.min_miners) if now.number > 1 else ()
        connected = {hotkey: miner for hotkey, miner in connected.items() if hotkey not in later}
        verified = {hotkey: each.share for hotkey, each in _trust_by_logs(ctx, connected.values()).items()}
        gain = ctx.gain.gain(run_for(ctx.lengthened, ctx.workload, ctx.corpus), verified, has_length=decays(ctx.config))
    awaited = [hotkey for hotkey, miner in connected.items() if miner.loopback or not adapts]
    known = Known(
        membership=ctx.membership,
        table=ctx.ranking.table,
        own={hotkey for hotkey, miner in connected.items() if miner.own},
        awaited=[] if ctx.membership.rules.downloads_outlast else awaited,
        leases=ledger.leases(),
        planned=planned_miners(ledger.plan(now.number)),
    )
    roster = select(ctx.config, [*connected], now.number, known, everyone=everyone)
    if roster.leased:
        ledger.renew_leases(roster.leased, now.number)
    if everyone or roster.slots.keys() <= downloading:  # a round needs somebody with an order
        downloading = set()

    miners = [connected[hotkey] for hotkey in roster.slots]
    downloading = downloading & roster.slots.keys()
    return Selection(ctx, now.number, now.attempt, miners, roster, downloading, everyone, gain)


def _trust_by_logs(ctx: RunContext, miners: Collection[ConnectedMiner]) -> Mapping[Hotkey, Trust]:
    """Return what checks have shown of each miner with a log; traces are too noisy."""
    return trust_of(ctx, [miner for miner in miners if miner.writes_log]) or {}


def _may_wait(ctx: RunContext, miners: Collection[ConnectedMiner]) -> Collection[Hotkey]:
    """Return those of the `miners` that cannot stream, if the others may stream without them."""
    unable = reasons_to_wait(miners, audited=ctx.training.meter.audits(miners))
    if not (unable and may_stream(ctx.config)):
        return ()
    work = verified_work(ctx.config.ranking, ctx.ranking.table, ctx.membership)
    return unable if may_wait(miners, unable, ctx.membership, work, min_miners=ctx.config.round.min_miners) else ()


def _note_plan(ctx: RunContext, connected: Mapping[Hotkey, ConnectedMiner], plan: Plan) -> None:
    """Tell each miner why it must wait if the round of `plan` streams, and say what length they need."""
    miners = connected.values()
    outlook = ctx.outlook
    unable = reasons_to_wait(miners, audited=ctx.training.meter.audits(miners)) if plan.record.streaming else {}
    for hotkey in outlook.note(plan, unable, ctx.workload.seconds, ctx.corpus.manifest.seq_len):
        ctx.collector.tell(connected[hotkey], unable[hotkey], with_notice=True)
    if ctx.directory.direct and ctx.config.tokens:
        length = lengthened(ctx.config, plan.record.lengthening).tokens / ctx.config.tokens
    else:
        length = needed_length(ctx.config, outlook.token_factor or 1.0, ctx.workload.tokens)
    if is_news(length, outlook.announced):
        outlook.announced = length
        ctx.collector.notice(length_notice(ctx.config, length, is_taken=ctx.directory.direct))


def _tell_excluded(
    selection: Selection, connected: Mapping[Hotkey, ConnectedMiner], left_out: Mapping[Hotkey, str]
) -> None:
    """Tell the miners that get no orders from this round on why; `left_out`: the plan's reasons."""
    collector = selection.ctx.collector
    roster = selection.roster
    suspended = MinerStatus.SUSPENDED
    for hotkey in sorted(left_out.keys() & roster.slots.keys()):
        collector.tell(connected[hotkey], left_out[hotkey])
    for hotkey in sorted(roster.having(suspended)):
        member = roster.members[hotkey]
        if member.stay.last == selection.number - 1:
            why = f"{suspended.words} until round {member.suspended_until}: {suspended.meaning}"
            collector.tell(connected[hotkey], why)


async def await_own_miners(config: ValidatorConfig, collector: Collector) -> None:
    """Wait until the operator's miners on this machine have started, for each at most `--axons.wait_seconds`."""
    for address in map(parse, config.axons.own):
        if address.loopback:
            await collector.wait_for(str(address))


def first_miners(config: ValidatorConfig, connected: Sequence[ConnectedMiner]) -> Sequence[ConnectedMiner]:
    """Return the `connected` miners that take part in round 1.

    No speed or link is known yet, so that round waits for all of its miners. If the operator has miners on this
    machine, invited friends therefore join from round 2 on, as newcomers for which no round waits.
    """
    listed = {str(address) for address in map(parse, config.axons.addresses)}
    first = [miner for miner in connected if miner.axon in listed]
    has_host = any(miner.is_host for miner in first)
    if has_host and len(first) >= config.round.min_miners:
        return first
    return connected
