"""Describe a run and its miners to the planner, which then chooses the algorithm and the miners of a round."""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import cache
from statistics import median_low

from fedgpt2.config import ValidatorConfig
from fedgpt2.config.conditions import may_stream
from fedgpt2.network.link.base import ConnectedMiner
from fedgpt2.protocol.messages import ROUNDED_CODEC
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import ForecastRecord
from fedgpt2.training import codec
from fedgpt2.training.codec.base import Role
from fedgpt2.types import Hotkey, ModelShape
from fedgpt2.validator.audit.budget import is_host
from fedgpt2.validator.plan.arrangement import arrange
from fedgpt2.validator.plan.choice import (
    UNCONFIRMED,
    Candidate,
    Choice,
    Forecaster,
    awaiting_return,
    machines_of,
    with_time_to_join,
)
from fedgpt2.validator.plan.forecast import Exchange, Run
from fedgpt2.validator.plan.membership import NEWCOMERS, Member, Membership
from fedgpt2.validator.plan.results import Results
from fedgpt2.validator.plan.roster import Roster
from fedgpt2.validator.plan.schedule import round_tokens
from fedgpt2.validator.plan.workload import Workload

__all__ = ["Group", "body_bytes", "choice_for", "closing_choice", "forecast_of", "run_of"]

_UPLINK = (
    "miners receive more slowly than they send, so this validator's uplink seems to be the limit: "
    "run it on a faster one, or upload each update once with --mirror.store"
)
_TOKENS_PER_PARAMETER = 20  # of a run without an end (Hoffmann et al., 2022, https://arxiv.org/abs/2203.15556)
_HOME_UPLINK = 8 / 20e6  # seconds per byte
_SHARED_UPLINK = 3  # from so many miners on, slow downloads point to the validator's uplink


@dataclass(frozen=True)
class Group:
    """The miners of a round, as the planner knows them."""

    miners: Collection[ConnectedMiner]  # those with a slot
    roster: Roster
    membership: Membership = field(default_factory=Membership)
    results: Results = field(default_factory=Results)
    verified: Mapping[Hotkey, float] = field(default_factory=dict)  # share of its work that checks of its log confirm
    checked: Mapping[Hotkey, float] | None = None  # see `Doubts`; None in a run without a host
    has_direct_rounds: bool = False  # whether the host trains directly while no other machine takes part
    may_wait: Collection[Hotkey] = ()  # miners that cannot stream, and need not keep the others from it; see `waiting`
    on_retrial: Collection[Hotkey] = ()  # those whose failed audits are no reason to leave them out now; see `retrial`


def run_of(config: ValidatorConfig, pause: float, text_tokens: Callable[[], int] | None = None) -> Run:
    """Return the sizes of a run that forecasts need.

    `config`: the resolved settings.
    `pause`: the validator's seconds between two rounds.
    `text_tokens`: returns the tokens of an epoch, which are the run's length unless it has `--tokens`. With neither,
    the length is taken as 20 tokens per parameter.
    """
    shape = config.model.shape
    finest = config.codec.finest
    parameters = shape.spec().parameters
    tokens = config.tokens or (text_tokens() if text_tokens else _TOKENS_PER_PARAMETER * parameters)
    sent: tuple[str, Role] = (finest.update, "update") if finest.sends_updates else (finest.state, "state")
    return Run(
        parameters=parameters,
        tokens=tokens,
        batch=round_tokens(config, tokens // 2),
        pause=pause,
        weights_bytes=body_bytes(shape, *sent),
        gradient_bytes=body_bytes(shape, finest.gradient, "gradient"),
        seq_len=config.data.seq_len or shape.window,
        is_pretrained=bool(config.model.init),
    )


def choice_for(
    config: ValidatorConfig,
    workload: Workload,
    run: Run,
    group: Group,
    unlogged: Collection[Hotkey] = (),
    *,
    data_allows_streaming: bool = True,
    duplex: bool = True,
) -> Choice | None:
    """Return the miners and the algorithm of the next round; None while no miner's speed is known.

    `config`: the resolved settings.
    `workload`: the measured speeds and links.
    `run`: the sizes of the run.
    `group`: the miners with a slot, their states, and the earlier results.
    `unlogged`: the miners whose audits need whole answers, so that they cannot stream.
    `data_allows_streaming`: whether work on this data can be audited at other weights than the miner's.
    `duplex`: whether the followers can read the record of a duplex round.
    """
    streaming = data_allows_streaming and may_stream(config)
    if streaming and group.may_wait:
        able = [miner for miner in group.miners if miner.hotkey not in group.may_wait]
        others = replace(group, miners=able, roster=group.roster.without(group.may_wait), may_wait=())
        choice = choice_for(config, workload, run, others, unlogged, duplex=duplex)
        if choice and choice.estimate.exchange:
            return choice
    candidates = _candidates(config, workload, group, unlogged, duplex=duplex)
    if not candidates:
        return None
    if workload.vanished_in and streaming and all(each.loopback and each.streams for each in candidates.values()):
        return awaiting_return(run, candidates, workload.vanished_in)
    # miners that cannot stream make way only by waiting; none is left out for that
    streaming = streaming and all(each.streams for each in candidates.values())
    roster = group.roster
    membership = group.membership
    becomes_direct = group.has_direct_rounds and [each.own for each in group.miners] == [True]
    forecaster = Forecaster(
        run,
        candidates,
        left=max(1, run.tokens - workload.tokens) if config.tokens else run.tokens,
        min_miners=config.round.min_miners,
        present=Exchange.of(workload.stream) if workload.stream else None,
        forced=config.round.streaming == "on" and not becomes_direct,
        may_stream=streaming,
        is_safe=roster.is_safe,
        already_out=0 if roster.crowded else len(roster.having(MinerStatus.LEFT_OUT)),
    )
    members = {hotkey: roster.members[hotkey] for hotkey in candidates}
    newcomers = [
        hotkey for hotkey in candidates if members[hotkey].status in NEWCOMERS and hotkey in roster.not_relied_on
    ]
    receiving = roster.having(MinerStatus.JOINING) & roster.missed & candidates.keys()
    failing = {key: _why_failing(each, membership) for key, each in members.items() if membership.keeps_failing(each)}
    unconfirmed = [hotkey for hotkey, each in candidates.items() if not (each.verified or hotkey in group.on_retrial)]
    failing |= dict.fromkeys(unconfirmed if roster.own else (), UNCONFIRMED)
    if streaming and not workload.stream:  # from now on, their downloads can outlast the rounds
        failing = {key: why for key, why in failing.items() if key not in receiving}
    choice = arrange(
        forecaster,
        group.results,
        newcomers=newcomers,
        receiving=receiving,
        untried=[hotkey for hotkey in newcomers if not membership.has_had_time(members[hotkey])],
        failing=failing,
    )
    return with_time_to_join(choice, {hotkey: candidates[hotkey].joining for hotkey in receiving})


def closing_choice(choice: Choice, workload: Workload, group: Group) -> Choice | None:
    """If `choice` ends streaming, return the choice for a closing round, which collects unsent local steps.

    Only chosen miners that hold such steps take part: waiting for one that is left out would cost more than its steps
    are worth. The result is None if streaming does not end here, if no chosen miner holds unsent steps, or if hostile
    miners could be the majority of the holders.
    """
    if choice.estimate.exchange or not workload.stream or workload.stream.is_closing:
        return None
    holding = {each.hotkey for each in group.miners if each.streams and each.hotkey in workload.current}
    machines = {hotkey: each for hotkey, each in choice.machines.items() if hotkey in holding}
    if not (machines and group.roster.is_safe(machines)):
        return None
    estimate = replace(choice.estimate, exchange=Exchange.of(workload.stream), period=workload.stream.seconds)
    return replace(choice, estimate=estimate, machines=machines)


def _candidates(
    config: ValidatorConfig, workload: Workload, group: Group, unlogged: Collection[Hotkey], *, duplex: bool
) -> dict[Hotkey, Candidate]:
    local = {each.hotkey for each in group.miners if each.loopback}
    machines = machines_of(workload, [each.hotkey for each in group.miners], local)
    whole = body_bytes(config.model.shape, ROUNDED_CODEC, "state")
    is_checking = any(each.hotkey in workload.current for each in group.miners if not each.own)
    candidates = {}
    for miner in group.miners if machines else ():
        hotkey = miner.hotkey
        speed = workload.speed(hotkey)
        verified = group.verified.get(hotkey, 1.0)
        # without time to spare for the checks, a host would keep all others waiting after each
        spare = config.run.check_budget if is_checking and is_host(config, miner) else 0.0
        machine = replace(machines[hotkey], speed=machines[hotkey].speed * (1 - spare))
        is_receiving = group.roster.statuses[hotkey] is MinerStatus.JOINING and hotkey in group.roster.missed
        if is_receiving and speed.link.down is None and config.mirror.store:  # an upload to it reports no progress
            machine = replace(machine, down=_HOME_UPLINK, up=_HOME_UPLINK)
        candidates[hotkey] = Candidate(
            machine,
            streams=miner.streams and hotkey not in unlogged,
            loopback=miner.loopback,
            joining=0.0 if hotkey in workload.current else whole * machine.down,
            duplex=duplex and miner.duplex,
            sharers=max(speed.link.sharers, default=1),
            verified=verified,
            has_answered=speed.pace is not None and not (speed.is_guess and not speed.largest),
        )
    return candidates


def _why_failing(member: Member, membership: Membership) -> str:
    seconds = membership.seconds - member.missing_since
    if member.status is MinerStatus.JOINING:
        return "its connection to the host is too slow to keep up with the weights; a faster one would help"
    if member.cause == "link":
        return f"its connection to the host was too slow for its last {member.missed} answers; a faster one would help"
    if member.cause == "other":
        return f"its last {member.missed} answers were refused or did not arrive; its receipts say why"
    return (
        f"it has finished none of its last {member.missed} orders in {seconds:.0f} s, and rounds cannot wait that long "
        "for one sequence; a faster device would help"
    )


def forecast_of(run: Run, choice: Choice, *, mirror: bool = False) -> ForecastRecord:
    """Return the run's expected seconds and any advice, for a round's record. `mirror`: whether the run has one."""
    machines = choice.machines.values()
    # at home a download is faster than an upload
    shared = len(machines) >= _SHARED_UPLINK and median_low(each.down - 1.5 * each.up for each in machines) > 0.0
    return ForecastRecord(
        seconds=round(choice.estimate.seconds, 1),
        alone=round(run.tokens / choice.estimate.token_factor / max(each.speed for each in machines), 1),
        left_out=dict(choice.left_out),
        advice=_UPLINK if shared and choice.estimate.exchange and not mirror else "",
    )


@cache
def body_bytes(shape: ModelShape, name: str, role: Role = "gradient") -> int:
    """Return the most bytes of a model's weights, update or gradient in the codec `name`."""
    return codec.get(name, role).longest_body(shape.schema())
