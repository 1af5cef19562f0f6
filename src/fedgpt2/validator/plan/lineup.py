"""Who gets an order in the next round, and by which algorithm? A machine that joins helps, or costs nothing.

Each round is sized for the `best_group`. The others are *outside*: they get orders too, but the round is not made
longer for them. A miner is left out once it has been outside for 20 seconds, if it keeps missing its orders, or if
audits confirm none of its work. All remote miners are left out if the run is measured to be slower than the host alone.

`membership` decides when a miner that was left out gets its next trial.
"""

from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from functools import partial

from fedgpt2.config import ValidatorConfig
from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.miner_status import MinerStatus
from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.protocol.streaming import BITS, FRAGMENTS, LEAVING_SECONDS, Fragment
from fedgpt2.types import Hotkey, Trust
from fedgpt2.validator.plan.best_group import best_group, why_not, without_stragglers
from fedgpt2.validator.plan.candidates import HOME_UPLINK, Group, candidates_of, machines_of
from fedgpt2.validator.plan.forecast import (
    Candidate,
    Estimate,
    Exchange,
    Forecaster,
    Machine,
    Run,
    gap,
    streaming_estimate,
)
from fedgpt2.validator.plan.membership import NEWCOMERS, TRIAL_ROUNDS, TRIAL_SECONDS, Member, Membership, Weights
from fedgpt2.validator.plan.speed import GROWTH
from fedgpt2.validator.plan.workload import Workload, max_outliers, upper_quartile

UNCONFIRMED = "the audits do not confirm its work; it should run an unchanged `fedgpt2 join`"
_UNSAFE = "with so few others, hostile miners could be the majority, and more machines would slow the run"
_LATE = "the run ends too soon to make up for a further download of the weights; a longer run would help"
_JOINING_SHARE = 0.1
_DOWNLOAD_ROUNDS = MAX_UPDATES // 4  # the weights may be old when a download begins, and orders need some to grow

Allows = Callable[[Collection[Hotkey]], bool]


@dataclass(frozen=True)
class Lineup:
    """How a round trains, and with which machines."""

    estimate: Estimate
    machines: Mapping[Hotkey, Machine]  # of the miners that get an order
    outside: Collection[Hotkey] = ()  # those of them for which the round is not sized
    left_out: Mapping[Hotkey, str] = field(default_factory=dict)  # with the reasons
    token_factor: float = 1.0  # The miners inside that have answered need so many times one machine's tokens.

    @property
    def inside(self) -> dict[Hotkey, Machine]:
        """The machines for which the round is sized."""
        return {hotkey: each for hotkey, each in self.machines.items() if hotkey not in self.outside}

    @property
    def exchange(self) -> Exchange:
        """The fragments and bits of a lineup that streams. Raises ValueError for any other."""
        if self.estimate.exchange is None:
            raise ValueError("the round does not stream")
        return self.estimate.exchange


def lineup_for(
    config: ValidatorConfig, workload: Workload, run: Run, group: Group, *, able: Collection[Hotkey]
) -> Lineup | None:
    """Return the miners and the algorithm of the next round; None while no miner's speed is known.

    `config`: the resolved settings.
    `workload`: the measured speeds and links.
    `run`: the sizes of the run.
    `group`: the miners with a slot, and what is known of them.
    `able`: those that could stream in this run.
    """
    if able and group.may_wait:
        miners = [miner for miner in group.miners if miner.hotkey not in group.may_wait]
        others = replace(group, miners=miners, roster=group.roster.without(group.may_wait), may_wait=())
        lineup = lineup_for(config, workload, run, others, able=able)
        if lineup and lineup.estimate.exchange:
            return lineup
    candidates = candidates_of(config, workload, group)
    if not candidates:
        return None
    may_stream = all(hotkey in able for hotkey in candidates)  # the others make way only by waiting
    if workload.vanished_in and may_stream and all(each.is_local for each in candidates.values()):
        return _awaiting_return(run, candidates, workload.vanished_in)
    forecaster = Forecaster(
        run,
        candidates,
        left=max(1, run.tokens - workload.tokens),
        streaming=config.round.streaming if may_stream else "off",
        present=Exchange.of(workload.stream) if workload.stream else None,
        alone=group.gain.alone,
    )
    if len(candidates.keys() - set(group.leaving)) >= config.round.min_miners:
        forecaster = forecaster.without(group.leaving)

    failing = _failing(config, forecaster, group) | _too_late(config, workload, forecaster, group)
    forecaster = forecaster.without(failing)
    judge = _judge(workload, forecaster, group)
    allows = partial(_allows, config, group, forecaster.candidates, len(candidates))
    outside, left_out = _unhelpful(judge, group, allows)
    judge = judge.without(left_out)
    forecaster = replace(forecaster.without(left_out), streaming=_algorithm(judge, group, outside))
    answered = [hotkey for hotkey, each in judge.candidates.items() if each.has_answered and hotkey not in outside]
    return replace(
        _sized(forecaster, group, outside),
        left_out=failing | left_out,
        token_factor=judge.estimate(answered).token_factor if answered else 1.0,
    )


def time_outside(before: Mapping[Hotkey, float], outside: Collection[Hotkey], seconds: float) -> dict[Hotkey, float]:
    """Return for how long each miner has been outside the best group, less the time that it has been inside since.

    `before`: the last result.
    `outside`: the miners that are outside now.
    `seconds`: of the last round; it counts as at most a third of a trial, so one round decides nothing.
    """
    step = min(seconds, TRIAL_SECONDS / TRIAL_ROUNDS)
    times = {key: before.get(key, 0.0) + (step if key in outside else -step) for key in (*before, *outside)}
    return {hotkey: time for hotkey, time in times.items() if time > 0}


def _allows(
    config: ValidatorConfig, group: Group, known: Mapping[Hotkey, Candidate], n_miners: int, kept: Collection[Hotkey]
) -> bool:
    """Whether the run may go on with only the `kept` ones of its `n_miners` with a slot, of which some are `known`.

    Without a host, only about a quarter of all miners may be left out: a stranger that answers at once with junk looks
    infinitely fast, and must not get the run to itself. That does not concern miners that have stopped answering, for
    which the rounds would grow up to their deadline.
    """
    roster = group.roster
    n_miners += 0 if roster.crowded else len(roster.having(MinerStatus.LEFT_OUT))
    keeps_most = _has_host(known) or n_miners - len(kept) <= max_outliers(n_miners)
    keeps_working = all(hotkey in kept or roster.members[hotkey].has_stopped for hotkey in known)
    return len(kept) >= config.round.min_miners and (keeps_most or keeps_working) and roster.is_safe(kept)


def _has_host(candidates: Mapping[Hotkey, Candidate]) -> bool:
    return any(each.is_host for each in candidates.values())


def _failing(config: ValidatorConfig, forecaster: Forecaster, group: Group) -> dict[Hotkey, str]:
    """Return the remote miners that are parting, keep missing their orders or fail their audits, with the reasons.

    A miner stays if the others would be too few without it. Beside a host, `_unhelpful` makes the rest safe.
    """
    candidates = forecaster.candidates
    can_outlast = forecaster.streaming != "off" and not forecaster.present  # from now on, downloads outlast rounds
    failing: dict[Hotkey, str] = {}
    for hotkey, candidate in candidates.items():
        member = group.roster.members[hotkey]
        if hotkey in group.parting:  # judged anew, it could be spared after each closing round, and cause the next one
            why = group.parting[hotkey]
        elif group.roster.own and not group.verified.get(hotkey, 1.0) and hotkey not in group.on_retrial:
            why = UNCONFIRMED
        elif group.membership.keeps_failing(member) and not (can_outlast and hotkey in group.receiving):
            why = _why_failing(member, group.membership)
        else:
            continue
        others = candidates.keys() - failing.keys() - {hotkey}
        has_enough = _has_host(candidates) and len(others) >= config.round.min_miners
        if not candidate.is_local and (has_enough or _allows(config, group, candidates, len(candidates), others)):
            failing[hotkey] = why
    return failing


def _too_late(config: ValidatorConfig, workload: Workload, forecaster: Forecaster, group: Group) -> dict[Hotkey, str]:
    """Return a host's newcomers whose download would still take a tenth of the time that the run has left.

    It lengthens the rounds of all others, and so do the checks of a probation. Only a miner's own link counts, which
    the beginning of its download measures: a guess would turn away a friend on a fast link without ever trying it.
    """
    candidates = forecaster.candidates
    working = [each.machine.speed for each in candidates.values() if not each.joining]
    if not _has_host(candidates) or len(working) < config.round.min_miners:
        return {}
    longest = _JOINING_SHARE * forecaster.left / sum(working)
    new = group.roster.having(MinerStatus.JOINING) & group.having(Weights.NONE)
    late = {}
    for hotkey, candidate in candidates.items():
        if hotkey in new and not candidate.is_local and workload.speed(hotkey).link.down:
            _, began = group.roster.members[hotkey].since
            if candidate.joining - (group.membership.seconds - began) > longest:
                late[hotkey] = _LATE
    return late


def _judge(workload: Workload, forecaster: Forecaster, group: Group) -> Forecaster:
    """Return the forecaster that compares groups and algorithms. It disregards what probation distorts.

    A host checks every round of a new stranger, but later only within its budget. Until audits have confirmed a speed,
    it counts at most as the upper quartile of all, so that instant junk gets no honest miner left out.
    """
    candidates = forecaster.candidates
    credible = upper_quartile([each.machine.speed for each in candidates.values()])
    speeds = {}
    for hotkey, each in candidates.items():
        if each.is_host and forecaster.alone:
            speeds[hotkey] = forecaster.alone * (1 - group.check_share)
        elif not (each.is_local or group.trust.get(hotkey, Trust()).proven):
            speeds[hotkey] = min(each.machine.speed, credible)
    judge = forecaster.changing({key: replace(candidates[key].machine, speed=speed) for key, speed in speeds.items()})
    return replace(judge, run=replace(judge.run, pause=workload.unchecked_pause)) if _has_host(candidates) else judge


def _unhelpful(judge: Forecaster, group: Group, allows: Allows) -> tuple[list[Hotkey], dict[Hotkey, str]]:
    """Return the miners that are outside the best group but keep their orders, and those to leave out, with reasons."""
    everyone = [*judge.candidates]
    remote = [hotkey for hotkey, each in judge.candidates.items() if not each.is_local]
    local = [hotkey for hotkey in everyone if hotkey not in remote]
    newcomers = [hotkey for hotkey in remote if group.roster.statuses[hotkey] in NEWCOMERS]
    gain = group.gain.gain(judge.run, group.verified)
    is_measured = set(everyone) == set(group.gain.present.miners) and not group.outside  # those outside go first
    if gain and is_measured and group.gain.is_loss(gain) and allows(local):
        why = (
            f"the host alone reaches a loss sooner: the group had {gain.throughput:.2f} times its tokens a second, and "
            f"needs an estimated {gain.token_factor:.2f} times the tokens; faster machines or a longer run would help"
        )
        return [], dict.fromkeys(remote, why)

    best = _wanted(judge, group, remote, newcomers, allows)
    outside = [hotkey for hotkey in everyone if hotkey not in best]
    if _has_host(judge.candidates) and not (newcomers or allows(everyone)):
        return [], dict.fromkeys(outside, _UNSAFE)
    due = [hotkey for hotkey in outside if group.outside.get(hotkey, 0.0) >= TRIAL_SECONDS]
    if not allows([hotkey for hotkey in everyone if hotkey not in due]):
        return outside, {}
    return [hotkey for hotkey in outside if hotkey not in due], {key: why_not(judge, key, best) for key in due}


def _wanted(
    judge: Forecaster, group: Group, remote: Collection[Hotkey], newcomers: Collection[Hotkey], allows: Allows
) -> list[Hotkey]:
    """Return the best group, as far as the `remote` miners can be judged while some of them are `newcomers`."""
    # while newcomers download, the links of the others seem slower than they are
    is_settled = all(judge.candidates[hotkey].has_answered and hotkey not in group.receiving for hotkey in remote)
    best = best_group(judge, remote if is_settled else newcomers, allows)
    untried = [key for key in newcomers if not (judge.candidates[key].has_answered or group.roster.members[key].missed)]
    if any(hotkey not in best for hotkey in untried):  # such a miner may be the fastest by far
        hoped = GROWTH * max(each.machine.speed for each in judge.candidates.values())
        hopeful = judge.changing({key: replace(judge.candidates[key].machine, speed=hoped) for key in untried})
        wanted = best_group(hopeful, newcomers, allows)
        best = [hotkey for hotkey in judge.candidates if hotkey in best or (hotkey in untried and hotkey in wanted)]
    return without_stragglers(judge, best, remote, allows)


def _algorithm(judge: Forecaster, group: Group, outside: Collection[Hotkey]) -> str:
    """Return "on" if the round should stream, and otherwise "off".

    Only streaming lets a download of dense weights outlast the rounds. It then goes on until all miners are judged.
    """
    remote = {hotkey for hotkey, each in judge.candidates.items() if not each.is_local}
    is_judging = bool(outside or remote & group.roster.having(*NEWCOMERS))
    slow = remote & group.receiving
    joining = remote & group.roster.having(MinerStatus.JOINING)
    unmeasured = {key for key in joining if not judge.candidates[key].has_answered}
    if judge.alone and unmeasured and _would_stream_at_home(judge, unmeasured):
        slow |= unmeasured
    needs_updates = bool(slow) and not group.membership.rules.downloads_outlast
    if judge.streaming != "off" and (needs_updates or (judge.present and is_judging)):
        return "on"
    inside = [hotkey for hotkey in judge.candidates if hotkey not in outside]
    return "on" if _as_checked(judge, group).estimate(inside).exchange else "off"


def _would_stream_at_home(judge: Forecaster, newcomers: Collection[Hotkey]) -> bool:
    """Whether a host would stream with these `newcomers` if they had home links, or their downloads outlast its step.

    It should then stream from their first order on. A step by gradients would throw their downloads away, and the
    weights after it have twice the bytes.
    """
    if judge.run.weights_bytes * HOME_UPLINK > judge.run.batch / judge.alone:
        return True
    at_home = {key: replace(judge.candidates[key].machine, down=HOME_UPLINK, up=HOME_UPLINK) for key in newcomers}
    return judge.changing(at_home).estimate([*judge.candidates]).exchange is not None


def _as_checked(judge: Forecaster, group: Group) -> Forecaster:
    """Return a copy in which no miner is faster, relative to the host, than in an order that has passed a check.

    So a miner that suddenly answers with junk does not change the algorithm before it is found out.
    """
    machines = {hotkey: each.machine for hotkey, each in judge.candidates.items()}
    of_host = max((each.machine.speed for each in judge.candidates.values() if each.is_host), default=0.0)
    limits = {
        key: of_host * max(1.0, ratio) for key, ratio in (group.checked or {}).items() if key in machines and of_host
    }
    return judge.changing({key: replace(machines[key], speed=min(machines[key].speed, limits[key])) for key in limits})


def _sized(forecaster: Forecaster, group: Group, outside: Collection[Hotkey]) -> Lineup:
    """Return the lineup of all candidates, in a round that is as long as those that are not `outside` need."""
    candidates = forecaster.candidates
    machines = forecaster.machines(candidates)
    inside = [hotkey for hotkey in candidates if hotkey not in outside]
    # those outside still take their part of the validator's uplink
    shared = {hotkey: replace(candidates[hotkey], machine=machines[hotkey], sharers=1) for hotkey in inside}
    sizing = replace(forecaster, candidates=shared, alone=0.0)
    estimate = sizing.estimate(inside)

    downloads = [candidates[hotkey].joining for hotkey in inside if hotkey in group.receiving]
    if estimate.exchange and 0 < len(downloads) < len(inside):
        working = [machines[hotkey].speed for hotkey in inside if hotkey not in group.receiving]
        period = max(estimate.period, forecaster.run.batch / sum(working))  # newcomers take no part of a step yet
        estimate = replace(estimate, period=_with_time_to_join(period, downloads, len(working)))
    return Lineup(estimate, machines, tuple(outside))


def _with_time_to_join(period: float, downloads: Collection[float], working: int) -> float:
    """Return the seconds of a streaming round that leaves bandwidth for the downloads of newcomers.

    The added time is bounded by the ratio of newcomers to other miners, because a hostile miner can make its download
    last.
    `period`: the seconds that the round would take without them.
    `downloads`: the seconds that each newcomer needs for the complete weights.
    `working`: the number of the other miners.
    """
    # A miner that works alone drifts from nobody, and fewer rounds leave the newcomers fewer updates to catch up on.
    rounds = _DOWNLOAD_ROUNDS / 2 if working == 1 else _DOWNLOAD_ROUNDS
    return period + min(max(downloads) / rounds, 2 * period * len(downloads) / working)


def _awaiting_return(run: Run, candidates: Mapping[Hotkey, Candidate], before: StreamRecord) -> Lineup:
    """Return a lineup that keeps streaming after the last remote miner has vanished, so that it can return cheaply.

    By themselves the local miners would take much shorter rounds, after a few of which the vanished one would need the
    complete weights again.
    `candidates`: the miners on the validator's machine.
    `before`: the round in which it vanished, whose length and fragments are kept.
    """
    exchange = Exchange.of(before)
    exchange = replace(exchange, duplex=exchange.duplex and all(each.duplex for each in candidates.values()))
    machines = {hotkey: each.machine for hotkey, each in candidates.items()}
    estimate = streaming_estimate(run, [*machines.values()], exchange)
    return Lineup(replace(estimate, period=max(estimate.period, before.seconds)), machines)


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


def closing_lineup(lineup: Lineup, workload: Workload, run: Run, group: Group, *, stops: bool) -> Lineup | None:
    """Return the lineup of a closing round if one must come before the next round's `lineup`; else None.

    In a *closing* round, streaming miners exchange all fragments, and so hand in all of their steps. A run has one
    before it stops, before it returns to gradients, and before a miner with unsent steps leaves or is left out. The
    last round of a run's length is one anyway (`streaming_orders`).

    Only miners that hold unsent steps take part, unless audits confirm none of their work. The round does not wait for
    a miner that would need over a minute, and there is none if hostile miners could be the majority in it.
    `workload`: knows who holds unsent steps.
    `run`: the sizes of the run.
    `group`: the miners with a slot.
    `stops`: whether the validator is about to end.
    """
    stream = workload.stream
    if not stream or stream.is_closing:
        return None
    local = [each.hotkey for each in group.miners if each.loopback]
    current = group.having(Weights.CURRENT)
    present = [each.hotkey for each in group.miners if each.streams and each.hotkey in current]
    credible = [hotkey for hotkey in present if lineup.left_out.get(hotkey) != UNCONFIRMED]
    measured = machines_of(workload, credible, local)
    least_bytes = Fragment(0, 1, min(BITS)).data_bytes(run.parameters)
    holders = {
        hotkey: lineup.machines.get(hotkey, machine)
        for hotkey, machine in measured.items()
        if hotkey in workload.unsent
        and run.seq_len / machine.speed + gap(run, machine, 0, least_bytes) < LEAVING_SECONDS
    }
    departs = any(hotkey in group.leaving or hotkey in lineup.left_out for hotkey in holders)
    if not ((stops or departs or not lineup.estimate.exchange) and holders and group.roster.is_safe(holders)):
        return None
    period = stream.seconds
    for hotkey, machine in holders.items():
        # A miner that has not finished its last order may never do so. It gets the time that its unsent steps took.
        patience = FRAGMENTS / 2 * stream.seconds if workload.speed(hotkey).is_guess else LEAVING_SECONDS
        period = max(period, min(run.seq_len / machine.speed, patience))
    estimate = replace(lineup.estimate, exchange=Exchange.of(stream), period=period)
    left_out = {hotkey: why for hotkey, why in lineup.left_out.items() if hotkey not in holders}
    return Lineup(estimate, holders, left_out=left_out)
