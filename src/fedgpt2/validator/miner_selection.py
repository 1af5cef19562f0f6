"""Select the miners of a round among the connected ones, by the rules of `plan.roster`."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.data.dataset import DataSet
from fedgpt2.network.link.axon_address import parse
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import Gain
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.audit.budget import is_unaudited
from fedgpt2.validator.audit.friend_checks import mean_check_share, trusts_friends
from fedgpt2.validator.miner_knowledge import Knowledge
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.plan.candidates import Group
from fedgpt2.validator.plan.cannot_stream import may_wait, reasons_to_wait, verified_work
from fedgpt2.validator.plan.roster import Known, Roster, is_on_retrial, queued, select
from fedgpt2.validator.plan.round_plan import Outlook, planned_miners
from fedgpt2.validator.plan.run_sizes import run_for
from fedgpt2.validator.plan.schedule import decays, lengthened
from fedgpt2.validator.ranking.table import doubts_in
from fedgpt2.validator.round_state import RoundState
from fedgpt2.validator.step.training_state import Buffers
from fedgpt2.validator.trust import trust_of


@dataclass(frozen=True)
class Selection:
    """The miners that have a slot in a round."""

    number: int
    attempt: int
    miners: Sequence[ConnectedMiner]  # sorted by slot
    roster: Roster
    downloading: Collection[Hotkey]  # those whose last orders are still open, and which get no new ones
    everyone: bool  # whether the last attempt has failed, so that no miner is suspended or left out
    gain: Gain | None  # of the group in the rounds before
    leaving: Collection[Hotkey] = ()  # the miners that have asked to hand in their steps, and to go


@dataclass(frozen=True, kw_only=True)
class Selector:
    """Selects by what the run's records tell of each miner."""

    config: ValidatorConfig
    corpus: DataSet
    ledger: Ledger
    known: Knowledge
    buffers: Buffers

    @property
    def adapts(self) -> bool:
        """Whether the run chooses its algorithm and its miners by their speeds and links."""
        return self.known.membership.rules.adapts

    def select(
        self,
        now: RoundState,
        connected: Mapping[Hotkey, ConnectedMiner],
        downloading: set[Hotkey],
        *,
        everyone: bool,
    ) -> Selection:
        """Select among the `connected` miners, and store the leases of their slots. Blocking."""
        ledger = self.ledger
        config = self.config
        membership = self.known.membership
        workload = self.known.workload
        adapts = self.adapts
        if adapts and workload.stream and not everyone:
            waiting = self._may_wait(connected.values())
            connected = {hotkey: miner for hotkey, miner in connected.items() if hotkey not in waiting}
        gain = None
        if adapts:
            later = queued([*connected.values()], membership, config.round.min_miners) if now.number > 1 else ()
            connected = {hotkey: miner for hotkey, miner in connected.items() if hotkey not in later}
            verified = {hotkey: each.share for hotkey, each in self._trust_by_logs(connected.values()).items()}
            run = run_for(lengthened(config, workload.lengthening), workload, self.corpus)
            gain = self.known.gain.gain(run, verified, has_length=decays(config))
        awaited = [hotkey for hotkey, miner in connected.items() if miner.loopback or not adapts]
        known = Known(
            membership=membership,
            table=self.known.ranking.table,
            own={hotkey for hotkey, miner in connected.items() if miner.own},
            awaited=[] if membership.rules.downloads_outlast else awaited,
            leases=ledger.leases(),
            planned=planned_miners(ledger.plan(now.number)),
        )
        roster = select(config, [*connected], now.number, known, everyone=everyone)
        if roster.leased:
            ledger.renew_leases(roster.leased, now.number)
        if everyone or roster.slots.keys() <= downloading:  # a round needs somebody with an order
            downloading = set()

        miners = [connected[hotkey] for hotkey in roster.slots]
        downloading = downloading & roster.slots.keys()
        return Selection(now.number, now.attempt, miners, roster, downloading, everyone, gain)

    def group(self, selection: Selection, outlook: Outlook) -> Group:
        """Return what the planner must know of the selected miners, in a run that adapts to them."""
        miners = selection.miners
        table = self.known.ranking.table.under(self.config.ranking)  # no newer than the one that `_trust_by_logs` reads
        trust = self._trust_by_logs(miners)
        failed = {hotkey: selection.roster.members[hotkey] for hotkey, each in trust.items() if not each.share}
        records = self.ledger.records
        budget = self.config.run.check_budget % 1  # 1 means that checks have no limit, and not that they take all time
        return Group(
            miners,
            selection.roster,
            self.known.membership,
            self.known.gain,
            trust,
            checked=doubts_in(table).checked if any(is_unaudited(self.config, miner) for miner in miners) else None,
            may_wait=() if selection.everyone else self._may_wait(miners),
            on_retrial=[hotkey for hotkey, member in failed.items() if is_on_retrial(hotkey, member, table, records)],
            outside=outlook.outside,
            leaving=selection.leaving,
            parting=outlook.parting,
            check_share=mean_check_share(budget) if trusts_friends(self.config) else budget,
        )

    def are_audited(self, miners: Collection[ConnectedMiner]) -> bool:
        """Whether a round of these `miners` has audits."""
        return self.buffers.training.meter.audits(miners)

    def trust(self, miners: Collection[ConnectedMiner]) -> Mapping[Hotkey, Trust]:
        """Return what audits have shown of the `miners`; nothing if the run does not weigh by that."""
        return trust_of(self.config, self.known.ranking.table, miners) or {}

    def _trust_by_logs(self, miners: Collection[ConnectedMiner]) -> Mapping[Hotkey, Trust]:
        """Return what checks have shown of each miner with a log; traces are too noisy."""
        return self.trust([miner for miner in miners if miner.writes_log])

    def _may_wait(self, miners: Collection[ConnectedMiner]) -> Collection[Hotkey]:
        """Return those of the `miners` that cannot stream, if the others may stream without them."""
        unable = reasons_to_wait(miners, audited=self.are_audited(miners))
        if not (unable and may_stream(self.config)):
            return ()
        membership = self.known.membership
        work = verified_work(self.config.ranking, self.known.ranking.table, membership)
        return unable if may_wait(miners, unable, membership, work, min_miners=self.config.round.min_miners) else ()


def tell_excluded(
    collector: Collector,
    selection: Selection,
    connected: Mapping[Hotkey, ConnectedMiner],
    left_out: Mapping[Hotkey, str],
) -> None:
    """Tell the miners that get no orders from this round on why; `left_out`: the plan's reasons."""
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
