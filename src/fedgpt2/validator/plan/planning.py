"""Make the plan of a round: ask the planner, and see that there is enough data. Blocking.

A plan depends on measured times. A restarted validator repeats the rounds after its last checkpoint, and would measure
other times. So it follows the stored plans, as long as the same miners take part, and trains on the same text again.
"""

import dataclasses
from collections.abc import Callable, Collection, Mapping
from functools import partial

import msgspec
from msgspec import UNSET

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.config.training import PLANNED, PLANNED_ANSWERS
from fedgpt2.data.corpus import Corpus
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.following import RoundFeatures
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import ForecastRecord, PlanRecord
from fedgpt2.registry import Registry, announce_import
from fedgpt2.training.algorithms import algorithm_of
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.aggregation.registry import rule_of
from fedgpt2.validator.audit.logs.short_answers import has_short_answers
from fedgpt2.validator.audit.traces.estimate import fair_tokens
from fedgpt2.validator.audit.traces.spans import manner_for
from fedgpt2.validator.plan.choice import Choice
from fedgpt2.validator.plan.choosing import Group, choice_for, closing_choice, forecast_of, run_of
from fedgpt2.validator.plan.forecast import Run, speculation_estimate
from fedgpt2.validator.plan.offers import Bound, Offer
from fedgpt2.validator.plan.planner import Plan, plan_round
from fedgpt2.validator.plan.schedule import Overheads
from fedgpt2.validator.plan.speed import GROWTH, Speed
from fedgpt2.validator.plan.streaming import plan_streaming
from fedgpt2.validator.plan.supply import Supply
from fedgpt2.validator.plan.waiting import TRIED, reasons_to_wait
from fedgpt2.validator.plan.workload import Workload

__all__ = ["OFFERS", "encode_plan", "fair_orders", "offers_of", "plan_for", "planned_miners", "run_for", "stored_plan"]

_ALL_FEATURES = RoundFeatures()
_SETTLED = TRIED + 2  # rounds after which the miners that can stream have had their chance to
_CANNOT_STREAM = (
    "transfers slow this run, and some of its miners keep it from Streaming DiLoCo; to allow it, update them, or give "
    "them a work log (--gradient.log on) and enough memory"
)

OFFERS: Registry[Callable[[ValidatorConfig, ConnectedMiner], Offer]] = Registry("source of offers")
"""Its entry `planned`, which `compat` adds, serves `offers_of`."""
announce_import(__name__)


def plan_for(
    config: ValidatorConfig,
    workload: Workload,
    supply: Supply,
    *,
    number: int,
    timed: bool = True,
    trust: Mapping[Hotkey, Trust] | None = None,
    offers: Mapping[Hotkey, Offer] | None = None,
    bounds: Mapping[Hotkey, Bound] | None = None,
    group: Group | None = None,
    downloading: Collection[Hotkey] = (),
    overheads: Overheads | None = None,
    audited: bool = False,
    may_close: bool = True,
    features: RoundFeatures = _ALL_FEATURES,
) -> Plan:
    """Return the plan of a round: who works, by which algorithm, and on how many sequences.

    `config`: the resolved settings.
    `workload`: the tokens so far, and the measured speeds and links.
    `supply`: the miners with a slot, and the data that they can get.
    `number`: the round.
    `timed`, `trust`, `offers`, `bounds`, `overheads`: for `plan_round`, which sizes the orders of gradients.
    `group`: the miners' states and results; without it, all miners work, and none streams.
    `downloading`: the miners that still receive the weights, and so get no order.
    `audited`: whether the round has audits. If the data `has_short_answers`, miners then neither stream nor compute
    ahead.
    `may_close`: whether streaming ends with a round that exchanges all fragments.
    `features`: what the round's peers support.

    Raises CorpusError if the text cannot be read.
    """
    corpus = supply.corpus
    seq_len = corpus.manifest.seq_len
    robust = rule_of(config.aggregation.rule).robust
    run = run_for(config, workload, corpus if group else None)
    same_weights = audited and has_short_answers(corpus)

    # who works, and by which algorithm
    choice = None
    closing = None
    if group:
        workload = _as_believed(workload, group, seq_len)
        unlogged = bounds or ()
        choice = choice_for(
            config, workload, run, group, unlogged, data_allows_streaming=not same_weights, duplex=features.duplex
        )
    if choice and overheads and not choice.estimate.exchange:
        estimate = speculation_estimate(run, choice.machines.values(), overheads, config.optimizer.batch_stretch)
        choice = dataclasses.replace(choice, estimate=estimate)
    if group and choice and may_close and may_stream(config) and not same_weights:
        closing = closing_choice(choice, workload, group)
    choice = closing or choice
    asked = [hotkey for hotkey in supply.slots if not (choice and hotkey in choice.left_out)]

    # how large their orders should be
    if group and choice and (exchange := choice.estimate.exchange):
        histories = _histories(asked, group, trust or {}) if robust else None
        size_orders = partial(
            plan_streaming,
            config,
            workload,
            run,
            choice.machines,
            exchange,
            choice.estimate.period,
            number=number,
            seq_len=seq_len,
            histories=histories,
            free_rate=features.outer_lr,
            stops=closing is not None,
            may_close=may_close,
        )
    else:
        offers = {hotkey: offer for hotkey, offer in (offers or {}).items() if hotkey in asked}
        bounds = {hotkey: bound for hotkey, bound in (bounds or {}).items() if hotkey in asked}
        if same_weights:
            offers = {hotkey: dataclasses.replace(offer, ahead=False) for hotkey, offer in offers.items()}
        gradients = partial(plan_round, config, workload, asked, seq_len, timed=timed, robust=robust, trust=trust)
        whole_batch = bool(group and group.results.alone)
        size_orders = partial(gradients, offers=offers, bounds=bounds, overheads=overheads, whole_batch=whole_batch)

    # how large they can be with the data that is left
    left = -((workload.tokens - config.tokens) // seq_len) if config.epochs else None
    plan = _within_text(size_orders, supply, number, left, downloading)
    forecast = _forecast(config, run, choice, group) if choice and group else UNSET
    if forecast and group and may_stream(config) and not same_weights and number > _SETTLED:
        forecast = _with_obstacle(forecast, group, plan, audited=audited)
    return Plan(plan.windows, msgspec.structs.replace(plan.record, forecast=forecast))


def _histories(miners: Collection[Hotkey], group: Group, trust: Mapping[Hotkey, Trust]) -> dict[Hotkey, float]:
    """Return for each miner how far the cap on its share of a round's tokens is lifted, from 0 (not) to 1 (fully).

    Passed audits lift it (`trust`). A miner on the validator's machine has no cap.
    """
    local = {each.hotkey for each in group.miners if each.loopback}
    return {hotkey: 1.0 if hotkey in local else trust.get(hotkey, Trust()).history for hotkey in miners}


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


def run_for(config: ValidatorConfig, workload: Workload, corpus: Corpus | None) -> Run:
    """Return what forecasts need of a run: its parameters, tokens, batch size, and the bytes of its transfers.

    Fine-tuning without `--tokens` is taken to last one pass over `corpus`, if that is given.
    """
    return run_of(config, workload.pause, corpus.training_tokens if corpus and config.model.init else None)


def _as_believed(workload: Workload, group: Group, seq_len: int) -> Workload:
    """Return `workload` with each miner's next order and speed cut to what audits have confirmed of its work.

    If the validator has miners of its own and checks the others, another miner counts as at most twice as fast as the
    fastest own miner or its own fastest checked order, whichever is faster. A miner on trial whose speed is only a
    guess is limited to one sequence.
    """
    speeds = dict(workload.speeds)
    host_pace = min((pace for hotkey in group.roster.own if (pace := workload.speed(hotkey).pace)), default=0.0)
    for hotkey, share in group.verified.items():
        speed = workload.speed(hotkey)
        if speed.most is not None and share < 1:
            speed = dataclasses.replace(speed, most=int(share * speed.most))
        if group.checked is not None and hotkey not in group.roster.own:
            min_pace = host_pace / (GROWTH * max(1.0, group.checked.get(hotkey, 1.0)))
            speed = dataclasses.replace(speed, paces=tuple(max(pace, min_pace) for pace in speed.paces))
        speeds[hotkey] = speed
    for hotkey in group.roster.having(MinerStatus.ON_TRIAL):
        speed = workload.speed(hotkey)
        if speed.is_guess:  # it gets one sequence, and the round is not sized to wait for that
            speeds[hotkey] = Speed(most=seq_len, link=speed.link)
    return dataclasses.replace(workload, speeds=speeds)


def _forecast(config: ValidatorConfig, run: Run, choice: Choice, group: Group) -> ForecastRecord:
    """Return the expected duration of the run under `choice`, and all miners that are left out, for the record."""
    roster = group.roster
    earlier = {hotkey: roster.members[hotkey].why for hotkey in sorted(roster.having(MinerStatus.LEFT_OUT))}
    choice = dataclasses.replace(choice, left_out={**earlier, **choice.left_out})
    return forecast_of(run, choice, mirror=bool(config.mirror.store))


def _with_obstacle(forecast: ForecastRecord, group: Group, plan: Plan, *, audited: bool) -> ForecastRecord:
    """Return `forecast` with the advice to change the miners, if some with an order in `plan` cannot stream."""
    working = [miner for miner in group.miners if plan.windows[miner.hotkey]]
    if not reasons_to_wait(working, audited=audited):
        return forecast
    return msgspec.structs.replace(forecast, advice=_CANNOT_STREAM)


def fair_orders(config: ValidatorConfig, miners: Collection[ConnectedMiner]) -> dict[Hotkey, Bound]:
    """Return for each miner without a work log, and each codec, the most tokens of an order that can be audited."""
    run = config.codec
    shape = config.model.shape
    algorithm = algorithm_of(config)
    names = PLANNED_ANSWERS if run.gradient == PLANNED else [run.gradient]

    def tokens(miner: ConnectedMiner, name: str) -> int:
        ordered = run.finest.gradient if name in miner.lacks or miner.substitutes.gradient else name
        return fair_tokens(shape, manner_for(shape, algorithm, ordered))

    return {miner.hotkey: {name: tokens(miner, name) for name in names} for miner in miners if not miner.writes_log}


def offers_of(config: ValidatorConfig, miners: Collection[ConnectedMiner]) -> dict[Hotkey, Offer]:
    """Return the bytes that each miner would move in each codec; none without `planned` codecs or `--round.ahead`."""
    planned = config.codec.planned or algorithm_of(config).overlap(config).least
    return {miner.hotkey: OFFERS[PLANNED](config, miner) for miner in miners} if planned else {}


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
    seq_len = supply.corpus.manifest.seq_len
    replace = msgspec.structs.replace

    def available(tokens: Mapping[Hotkey, int]) -> dict[Hotkey, int]:
        found = supply.available(number, {hotkey: count // seq_len for hotkey, count in tokens.items()}, left)
        return {hotkey: count * seq_len for hotkey, count in found.items() if count}

    if record.streaming and (tokens := available(record.streaming.next_tokens)) != record.streaming.next_tokens:
        is_last = left is not None and sum(tokens.values()) >= left * seq_len
        stream = replace(record.streaming, next_tokens=tokens)
        record = replace(record, streaming=stream, limit=record.limit if is_last else "text")
    if record.transfers and left is not None:
        record = replace(record, transfers=replace(record.transfers, ahead=available(record.next_tokens)))
    return replace(record, limit="end") if left is not None and left <= 0 else record
