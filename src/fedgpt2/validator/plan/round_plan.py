"""What is the plan of a round? Who works, how large their orders should be, and what the data allows. Blocking.

A plan depends on measured times. A restarted validator repeats the rounds after its last checkpoint, and would measure
other times. So it follows the stored plans, as long as the same miners take part, and trains on the same text again.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from statistics import median_low

import msgspec

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import ForecastRecord, PlanRecord
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.short_answers import has_short_answers
from fedgpt2.validator.plan.candidates import Group, as_believed
from fedgpt2.validator.plan.cannot_stream import TRIED, reasons_to_wait
from fedgpt2.validator.plan.data_supply import Supply
from fedgpt2.validator.plan.forecast import WORTH, Run
from fedgpt2.validator.plan.gradient_orders import Plan, plan_round
from fedgpt2.validator.plan.lineup import Lineup, closing_lineup, lineup_for, time_outside
from fedgpt2.validator.plan.membership import Weights
from fedgpt2.validator.plan.run_sizes import run_for
from fedgpt2.validator.plan.speed import Speed
from fedgpt2.validator.plan.streaming_orders import StreamTerms, plan_streaming
from fedgpt2.validator.plan.workload import Workload

_SETTLED = TRIED + 2  # rounds after which the miners that can stream have had their chance to
_UPLINK = (
    "miners receive more slowly than they send, so this validator's uplink seems to be the limit: "
    "run it on a faster one, or upload each update once with --mirror.store"
)
_CANNOT_STREAM = (
    "transfers slow this run, and some of its miners keep it from Streaming DiLoCo; to allow it, update them, or give "
    "them a work log (--gradient.log on) and enough memory"
)


@dataclass(frozen=True)
class Request:
    """What the validator tells the planner about a round, beside its settings and measurements."""

    number: int  # of the round
    group: Group | None = None  # without it, all miners work, and none streams
    timed: bool = True  # this and the next two: see `plan_round`
    trust: Mapping[Hotkey, Trust] = field(default_factory=dict)
    bounds: Mapping[Hotkey, int] = field(default_factory=dict)
    downloading: Collection[Hotkey] = ()  # The last orders of these miners are still open, so they get no new ones.
    audited: bool = False  # if so, and the data `has_short_answers`, miners do not stream
    may_close: bool = True  # whether streaming ends with a round that exchanges all fragments
    stops: bool = False  # whether the validator ends after this round


def plan_for(config: ValidatorConfig, workload: Workload, supply: Supply, request: Request) -> Plan:
    """Return the plan of a round: who works, by which algorithm, and on how many sequences.

    `config`: the resolved settings.
    `workload`: the tokens so far, and the measured speeds and links.
    `supply`: the miners with a slot, and the data that they can get.
    `request`: all else that is known of the round.

    Raises CorpusError if the text cannot be read.
    """
    corpus = supply.corpus
    group = request.group
    run = run_for(config, workload, corpus)
    needs_same_weights = request.audited and has_short_answers(corpus)
    can_stream = may_stream(config) and not needs_same_weights

    # who works, and by which algorithm
    lineup = None
    closing = None
    if group:
        workload = as_believed(workload, group, run.seq_len)
        able = [
            each.hotkey for each in group.miners if can_stream and each.streams and each.hotkey not in request.bounds
        ]
        lineup = lineup_for(config, workload, run, group, able=able)
    if group and lineup and can_stream and request.may_close:
        closing = closing_lineup(lineup, workload, run, group, stops=request.stops)
    working = closing or lineup

    # how large their orders should be
    size_orders: Callable[..., Plan]
    if lineup and working and working.estimate.exchange:
        goes_on = bool(lineup.estimate.exchange) and not request.stops
        terms = _stream_terms(config, workload, run, request, working)
        size_orders = partial(plan_streaming, replace(terms, closes=bool(closing), goes_on=goes_on), working)
    else:
        asked = [hotkey for hotkey in supply.slots if not lineup or hotkey in lineup.machines]
        unawaited = {key: Speed(most=run.seq_len) for key in (lineup.outside if lineup else ())}  # as if they were new
        workload = replace(workload, speeds=workload.speeds | unawaited)
        size_orders = partial(
            plan_round,
            config,
            workload,
            asked,
            run.seq_len,
            timed=request.timed,
            robust=rule_of(config.aggregation.rule).robust,
            trust=request.trust,
            bounds=request.bounds,
            whole_batch=bool(group and group.gain.alone),
        )

    # how large they can be with the data that is left
    left = -((workload.tokens - config.tokens) // run.seq_len) if config.epochs else None
    plan = _within_text(size_orders, supply, request.number, left, request.downloading)
    if not (group and lineup and working):
        return plan
    forecast = _forecast(config, run, group, working)
    if can_stream and request.number > _SETTLED:
        forecast = _with_obstacle(forecast, group, plan, audited=request.audited)
    record = msgspec.structs.replace(plan.record, forecast=forecast)
    parting = {hotkey: why for hotkey, why in lineup.left_out.items() if hotkey not in working.left_out}
    return Plan(plan.windows, record, tuple(lineup.outside), round(working.token_factor, 3), parting)


def _stream_terms(
    config: ValidatorConfig, workload: Workload, run: Run, request: Request, lineup: Lineup
) -> StreamTerms:
    histories = {hotkey: request.trust.get(hotkey, Trust()).history for hotkey in lineup.machines}
    hosts = [each.hotkey for each in request.group.miners if each.is_host] if request.group else []
    histories |= dict.fromkeys(hosts, 1.0)
    return StreamTerms(
        config,
        workload,
        run,
        request.number,
        histories if rule_of(config.aggregation.rule).robust else None,
        hosts=hosts,
        may_close=request.may_close,
        behind=request.group.having(Weights.RECENT, Weights.NONE) if request.group else (),
        stops=request.stops,
    )


def _within_text(
    size_orders: Callable[..., Plan], supply: Supply, number: int, left: int | None, without_order: Collection[Hotkey]
) -> Plan:
    """Return a plan for round `number` whose orders fit the data, by planning again with caps where they do not.

    `size_orders`: returns a plan for the keyword `room`, the most sequences that some miners can get.
    `supply`: the data that each miner can get.
    `left`: the sequences until the end of the run's last epoch; None if epochs do not end the run.
    `without_order`: the miners that get no order.
    """
    room = dict.fromkeys(without_order, 0)
    while True:  # only the pages that a plan needs are read, so what a slot lacks shows only then
        plan = size_orders(room=room)
        found = supply.available(number, plan.windows, left)
        if found == plan.windows:
            later = None if left is None else left - sum(found.values())
            record = _within_next_text(plan.record, supply, number + 1, later)
            return Plan(dict.fromkeys(supply.slots, 0) | found, record)
        room |= {hotkey: windows for hotkey, windows in found.items() if windows < plan.windows[hotkey]}


def _forecast(config: ValidatorConfig, run: Run, group: Group, lineup: Lineup) -> ForecastRecord:
    """Return the expected duration of the run with `lineup`, and all miners that are left out, for the record."""
    roster = group.roster
    earlier = {hotkey: roster.members[hotkey].why for hotkey in sorted(roster.having(MinerStatus.LEFT_OUT))}
    lineup = replace(lineup, left_out={**earlier, **lineup.left_out})
    return forecast_of(run, lineup, mirror=bool(config.mirror.store))


def forecast_of(run: Run, choice: Lineup, *, mirror: bool = False) -> ForecastRecord:
    """Return the run's expected seconds and any advice, for a round's record. `mirror`: whether the run has one."""
    machines = choice.machines.values()
    # at home a download is faster than an upload; the host's miner, and one friend, say nothing about a shared uplink
    is_shared = len(machines) > 2 and median_low(WORTH * each.down - each.up for each in machines) > 0.0
    return ForecastRecord(
        seconds=round(choice.estimate.seconds, 1),
        alone=round(run.tokens / choice.estimate.token_factor / max(each.speed for each in machines), 1),
        left_out=dict(choice.left_out),
        advice=_UPLINK if is_shared and choice.estimate.exchange and not mirror else "",
    )


def _with_obstacle(forecast: ForecastRecord, group: Group, plan: Plan, *, audited: bool) -> ForecastRecord:
    """Return `forecast` with the advice to change the miners, if some with an order in `plan` cannot stream."""
    working = [miner for miner in group.miners if plan.windows[miner.hotkey]]
    if not reasons_to_wait(working, audited=audited):
        return forecast
    return msgspec.structs.replace(forecast, advice=_CANNOT_STREAM)


def encode_plan(plan: Plan) -> str:
    """Return a plan as the JSON that the ledger stores."""
    return msgspec.json.encode(plan).decode()


def stored_plan(text: str | None, miners: Collection[Hotkey]) -> Plan | None:
    """Return the plan that is stored as `text`; None if there is none, or if it is not for exactly these `miners`."""
    plan = msgspec.json.decode(text or "null", type=Plan | None)
    return plan if plan is not None and set(plan.windows) == set(miners) else None


def planned_miners(text: str | None) -> set[Hotkey]:
    """Return the miners of the plan that is stored as `text`; none if there is no plan."""
    return set(msgspec.json.decode(text, type=Plan).windows) if text else set()


def _within_next_text(record: PlanRecord, supply: Supply, number: int, left: int | None) -> PlanRecord:
    """Return `record` with the tokens that it announces for round `number` cut to the available data.

    A miner whose order differs from the announced one counts as not having begun it, and would seem to need no time.
    The record's `limit` becomes "text" if a streaming run lacks data before its end, and "end" if nothing is `left`.
    `left`: the sequences until the end of the run's last epoch; None if epochs do not end the run.
    """
    if record.streaming:
        seq_len = supply.corpus.manifest.seq_len
        announced = record.streaming.next_tokens
        found = supply.available(number, {hotkey: count // seq_len for hotkey, count in announced.items()}, left)
        tokens = {hotkey: count * seq_len for hotkey, count in found.items() if count}
        if tokens != announced:
            is_last = left is not None and sum(found.values()) >= left
            stream = msgspec.structs.replace(record.streaming, next_tokens=tokens)
            record = msgspec.structs.replace(record, streaming=stream, limit=record.limit if is_last else "text")
    return msgspec.structs.replace(record, limit="end") if left is not None and left <= 0 else record


@dataclass
class Outlook:
    """What the plans of the last rounds leave for the next.

    A restart forgets it, so keep nothing here that the next rounds cannot find again. What must last belongs in the
    records, from which `Membership` and `GainMeter` follow.
    """

    waiting: Mapping[Hotkey, str] = field(default_factory=dict)  # the miners that wait while the run streams, and why
    outside: Mapping[Hotkey, float] = field(default_factory=dict)  # seconds; see `time_outside`
    parting: Mapping[Hotkey, str] = field(default_factory=dict)  # see `Plan.parting`, of the last round
    token_factor: float | None = None  # of the last plan; 1 unless streaming goes on after it
    round_tokens: int = 0  # that it has ordered
    announced: float = 1.0  # the factor on the run's length that the operator was last told

    def note(self, plan: Plan, unable: Mapping[Hotkey, str], seconds: float, seq_len: int) -> list[Hotkey]:
        """Note a round's `plan`, and return the miners that begin to wait with it.

        `unable`: why miners cannot take part in it. `seconds`: the length of the last round.
        """
        left_out = plan.record.left_out
        before = self.waiting
        self.waiting = {key: why for key, why in unable.items() if not (plan.windows.get(key) or key in left_out)}
        kept = {hotkey: spent for hotkey, spent in self.outside.items() if hotkey not in left_out}
        self.outside = time_outside(kept, plan.outside, seconds)
        self.parting = plan.parting
        self.round_tokens = sum(plan.windows.values()) * seq_len
        streams_on = plan.record.streaming and not plan.record.stops_streaming
        self.token_factor = max(1.0, plan.token_factor) if streams_on else 1.0
        return sorted(self.waiting.keys() - before.keys())
