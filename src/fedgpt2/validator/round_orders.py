"""A leader's work before the orders of a round leave: select the miners, plan, draw the data, and write the orders."""

import dataclasses
from collections.abc import Sequence
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.network.link.interface import IssuedOrder
from fedgpt2.network.link.mirror import Mirror
from fedgpt2.protocol.deal import Deal
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.types import Hotkey
from fedgpt2.validator.context import RunContext
from fedgpt2.validator.miner_selection import Selection, first_miners, tell_excluded
from fedgpt2.validator.miners.orders import OrderBook
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.plan.schedule import Position, instructions
from fedgpt2.validator.plan.speed import Lead
from fedgpt2.validator.plan.workload import Workload
from fedgpt2.validator.round_planner import Planner
from fedgpt2.validator.round_state import Clock, RoundState
from fedgpt2.validator.step.training_state import Buffers
from fedgpt2.validator.step.weights_snapshot import Snapshot


@dataclass(frozen=True)
class PreparedRound:
    """A round whose orders are written, but not yet sent."""

    selection: Selection
    plan: Plan
    deal: Deal | None  # the sequences of the epoch in its orders
    snapshot: Snapshot  # the weights that they name
    orders: Sequence[IssuedOrder]
    planner: Planner

    @property
    def roster(self) -> Roster:
        """The round's miners, of which only those with an order have a slot."""
        return self.selection.roster


async def prepare_round(ctx: RunContext, now: RoundState, *, everyone: bool) -> PreparedRound:
    """Wait for miners, and write their orders. Raises a SetupError, such as NoMinersError.

    `everyone`: the last attempt at this round has failed, so no miner is suspended or left out.
    """
    collector = ctx.collector
    workload = ctx.workload
    present = await collector.present(ctx.config.round.min_miners)
    if now.number == 1:
        present = first_miners(ctx.config, present)
    connected = {miner.hotkey: miner for miner in present}
    leaving = collector.leaving()  # now, because one of them may be released during the selection
    now.clock = Clock()  # the wait for miners is no part of the round

    planner = ctx.planner
    downloads = collector.downloads.look()
    workload.add_downloads(downloads)
    downloading = {hotkey for hotkey, download in downloads.items() if not download.is_complete}
    # each selected miner gets a slot and the next sequences of the epoch; its speed and link decide how many
    selection = await now.work("snapshot", planner.selector.select, now, connected, downloading, everyone=everyone)
    if not ctx.config.chain.netuid:  # a stranger could ask for a closing round again and again
        selection = dataclasses.replace(selection, leaving=leaving)
    plan = await now.work("snapshot", planner.plan, selection)
    deal = await now.work("snapshot", planner.deal, selection, plan)

    # encode the weights once for all miners, and write the orders
    if plan.record.streaming and selection.roster.having(MinerStatus.JOINING):  # their downloads must outlast the round
        await now.work("snapshot", ctx.training.follow, plan.record)
    snapshot = await now.work("snapshot", ctx.training.snapshot, selection.miners)
    writer = OrderWriter(
        config=ctx.config,
        book=ctx.orders,
        seq_len=ctx.corpus.manifest.seq_len,
        buffers=ctx.buffers,
        workload=workload,
        mirror=ctx.mirror,
    )
    orders = await now.work("snapshot", writer.write, selection, plan, deal, snapshot)
    left_out = plan.record.left_out
    tell_excluded(collector, selection, connected, left_out)
    for hotkey in left_out.keys() & selection.roster.slots.keys():
        ctx.membership.close_vacancies(hotkey, selection.roster.members)
    planner.announce(collector, connected, plan)
    asked = {issued.miner.hotkey for issued in orders}
    is_closing = plan.record.streaming and plan.record.streaming.is_closing  # it waits for all that hold steps
    roster = selection.roster.without(ctx.outlook.waiting).with_orders(
        asked, left_out, () if is_closing else plan.outside
    )
    return PreparedRound(dataclasses.replace(selection, roster=roster), plan, deal, snapshot, orders, planner)


@dataclass(frozen=True, kw_only=True)
class OrderWriter:
    """Turns the plan of one round into its orders."""

    config: ValidatorConfig
    book: OrderBook
    seq_len: int
    buffers: Buffers
    workload: Workload
    mirror: Mirror | None

    def write(self, selection: Selection, plan: Plan, deal: Deal | None, snapshot: Snapshot) -> list[IssuedOrder]:
        """Write the orders of the plan. Blocking."""
        miners = selection.miners
        planned = Position(selection.number, self.workload.tokens, sum(plan.windows.values()) * self.seq_len)
        audited = miners if self.buffers.training.meter.audits(miners) else ()
        leads = self.workload.leads if plan.record.streaming else {}
        logs = {each.hotkey: leads.get(each.hotkey, Lead()).tokens for each in audited if each.writes_log}
        return self.book.write(
            number=selection.number,
            attempt=selection.attempt,
            parent=snapshot.model,
            state=snapshot.refs,
            chosen=[(miner, selection.roster.slots[miner.hotkey]) for miner in miners],
            instructions=instructions(self.config, planned, plan.record),
            windows=plan.windows,
            mirrors=self._mirrors(selection),
            substitutes=[blob.ref for blob in snapshot.substitutes],
            logs=logs,
            deal=deal,
            brief=dict.fromkeys(self.workload.current, tuple(blob.ref for blob in snapshot.brief)),
        )

    def _mirrors(self, selection: Selection) -> dict[Hotkey, Mirror]:
        """Return the mirror for each miner that may use it."""
        # The round does not wait for a joining miner. So an upload that must end with the round would give it nothing,
        # while a part of a direct transfer tells the planner the speed of its link.
        direct = () if self.buffers.training.versions.lasting else selection.roster.having(MinerStatus.JOINING)
        return {hotkey: self.mirror for hotkey in selection.roster.slots if self.mirror and hotkey not in direct}
