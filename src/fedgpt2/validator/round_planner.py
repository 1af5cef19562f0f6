"""Get the plan of a round for its selected miners, stored or new, and deal its data. `plan` has the rules."""

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec import UNSET, UnsetType, structs

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.data.corpus import local
from fedgpt2.data.dataset import DataSet
from fedgpt2.network.link.connected_miner import ConnectedMiner
from fedgpt2.protocol.deal import Deal
from fedgpt2.protocol.round_record import Lengthening
from fedgpt2.run.ledger.ledger import Ledger
from fedgpt2.types import Hotkey
from fedgpt2.validator.audit.trace_statistics import fair_orders
from fedgpt2.validator.end_state import Ending
from fedgpt2.validator.miner_selection import Selection, Selector
from fedgpt2.validator.miners.collector import Collector
from fedgpt2.validator.notices.run_length import is_news, length_notice, needed_length
from fedgpt2.validator.plan.cannot_stream import reasons_to_wait
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.gradient_orders import Plan
from fedgpt2.validator.plan.round_plan import Outlook, Request, encode_plan, plan_for, stored_plan
from fedgpt2.validator.plan.schedule import lengthened, revised
from fedgpt2.validator.plan.workload import Workload


@dataclass(frozen=True, kw_only=True)
class Planner:
    """Asks the rules of `plan` on behalf of a running validator."""

    config: ValidatorConfig
    corpus: DataSet
    ledger: Ledger
    workload: Workload
    outlook: Outlook
    ending: Ending
    selector: Selector
    timed: bool  # whether the miners' times count
    may_lengthen: bool  # whether the run may exceed a typed length

    def plan(self, selection: Selection) -> Plan:
        """Return the round's stored plan if it is for these miners; else store a new one. Blocking."""
        plan = stored_plan(self.ledger.plan(selection.number), selection.roster.slots)
        if plan is None or (plan.record.streaming and not self._can_stream(selection, plan)):
            plan = self._new_plan(selection)
            self.ledger.store_plan(selection.number, encode_plan(plan))
        return plan

    def _new_plan(self, selection: Selection) -> Plan:
        miners = selection.miners
        audited = self.selector.are_audited(miners)
        request = Request(
            selection.number,
            group=self.selector.group(selection, self.outlook) if self.selector.adapts else None,
            timed=self.timed,
            trust=self.selector.trust(miners),
            bounds=fair_orders(self.config, miners) if audited else {},
            downloading=selection.downloading,
            audited=audited,
            may_close=not selection.everyone,
            stops=self.ending.cause is not None,
        )
        lengthening = self._lengthening()
        plan = plan_for(lengthened(self.config, lengthening), self.workload, self._supply(selection), request)
        return structs.replace(plan, record=structs.replace(plan.record, lengthening=lengthening))

    def _lengthening(self) -> Lengthening | UnsetType:
        """Return what makes up for the tokens that streaming wastes."""
        outlook = self.outlook
        lengthening = self.workload.lengthening
        if self.may_lengthen and self.config.tokens and outlook.token_factor:
            left = lengthened(self.config, lengthening).tokens - self.workload.tokens
            seq_len = self.corpus.manifest.seq_len
            lengthening = revised(lengthening, outlook.token_factor, left, outlook.round_tokens, seq_len)
        return UNSET if lengthening == self.workload.lengthening == Lengthening() else lengthening

    def deal(self, selection: Selection, plan: Plan) -> Deal | None:
        """Take the sequences of the planned orders from the run's deck. Blocking."""
        seq_len = self.corpus.manifest.seq_len
        named = plan.record.next_tokens
        ahead = {
            miner.hotkey: named.get(miner.hotkey, 0) // seq_len for miner in selection.miners if miner.computes_ahead
        }
        return self._supply(selection).deal(self.workload.deck, plan.windows, ahead)

    def _supply(self, selection: Selection) -> Supply:
        dealt_to = {miner.hotkey for miner in selection.miners if miner.knows_epochs}
        return Supply(local(self.corpus), selection.roster.slots, dealt_to, self.workload.failed)

    def _can_stream(self, selection: Selection, plan: Plan) -> bool:
        """Whether a stored plan for streaming is still possible; settings and miners may have changed."""
        asked = [each for each in selection.miners if plan.windows[each.hotkey]]
        stream = plan.record.streaming
        # nobody has answered the last attempt, perhaps for lack of the memory or the time for all fragments
        if stream and stream.is_closing and selection.everyone:
            return False
        if stream and not stream.is_closing and self.ending.cause:
            return False
        is_duplex = stream and stream.patience is not UNSET
        if is_duplex and not all(each.duplex for each in asked):
            return False
        return self.selector.adapts and may_stream(self.config) and all(each.streams for each in asked)

    def announce(self, collector: Collector, connected: Mapping[Hotkey, ConnectedMiner], plan: Plan) -> None:
        """Tell each miner why it must wait if the round of `plan` streams, and say what length they need."""
        miners = connected.values()
        outlook = self.outlook
        unable = reasons_to_wait(miners, audited=self.selector.are_audited(miners)) if plan.record.streaming else {}
        for hotkey in outlook.note(plan, unable, self.workload.seconds, self.corpus.manifest.seq_len):
            collector.tell(connected[hotkey], unable[hotkey], with_notice=True)
        if self.may_lengthen and self.config.tokens:
            length = lengthened(self.config, plan.record.lengthening).tokens / self.config.tokens
        else:
            length = needed_length(self.config, outlook.token_factor or 1.0, self.workload.tokens)
        if is_news(length, outlook.announced):
            outlook.announced = length
            collector.notice(length_notice(self.config, length, is_taken=self.may_lengthen))
