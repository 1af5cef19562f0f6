"""Decide which miners work in the next round, and whether they stream. A machine that joins helps, or costs nothing.

A newcomer is tried beside the others, and the rounds do not wait for it. An arrangement then stays until it has been
measured (`results`), but a miner goes at once if it keeps missing its orders, if audits confirm none of its work, or if
its link would slow the run even with the fastest device. Others go with it if hostile miners could now be the majority.

A forecast that is far better than that of the present group is followed as soon as the audits have confirmed the
speeds. Otherwise a review compares the measured progress with that of the host alone, with that of earlier
arrangements, and with the forecasts for smaller groups. What has been measured counts in place of its forecast, so a
wrong proposal is not made twice.

`membership` decides when a miner that was left out gets its next trial.
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from fedgpt2.protocol.round_record import Gain
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.choice import Choice, Forecaster
from fedgpt2.validator.plan.forecast import Machine, Run
from fedgpt2.validator.plan.results import Results
from fedgpt2.validator.plan.workload import Workload

__all__ = ["arrange", "measured_gain", "to_recall"]

_MARGIN = 1.1  # by which another group must be better, so that the miners do not change for little
_CLEAR_MARGIN = 1.5  # by which a forecast must be better to count before the present group is measured
_HOPE = 2.0  # a miner's link is judged as if it were so many times as fast as the fastest other miner
_SLOWER_LINK = 2.0  # a miner is compared with those whose links are at least so many times as fast


class _Option(NamedTuple):
    progress: float  # tokens a second at which one machine would learn as fast
    group: Sequence[Hotkey]
    streams: bool
    is_measured: bool = False


def arrange(
    forecaster: Forecaster,
    results: Results,
    *,
    newcomers: Collection[Hotkey] = (),
    receiving: Collection[Hotkey] = (),
    untried: Collection[Hotkey] = (),
    failing: Mapping[Hotkey, str] | None = None,
) -> Choice:
    """Return the miners and the algorithm of the next round, and a reason for each miner that is left out.

    `forecaster`: has all miners that are not paused.
    `results`: those of the earlier rounds.
    `newcomers`: the miners that download the weights, or have not answered since.
    `receiving`: those of them whose download takes longer than a round.
    `untried`: the newcomers that have had too little time to be judged.
    `failing`: the miners that keep missing their orders or whose work no audit confirms, each with the reason to give.
    """
    # while newcomers download, the links of the others seem slower than they are
    judged = [hotkey for hotkey in newcomers or forecaster.candidates if hotkey not in untried]
    dismissed = _dismissed(forecaster, judged, failing or {})
    candidates = {hotkey: each for hotkey, each in forecaster.candidates.items() if hotkey not in dismissed}
    forecaster = replace(forecaster, candidates=candidates, already_out=forecaster.already_out + len(dismissed))
    group = [*candidates]
    is_settled = not any(hotkey in candidates for hotkey in newcomers)
    goes_on = is_settled and results.present.is_of(group, streams=bool(forecaster.present))
    if goes_on and results.is_due:
        choice = _review(forecaster, results)
    elif goes_on and results.has_known_speeds and (proposed := _far_better(forecaster, results)):
        choice = forecaster.choice(proposed.group, proposed.streams)
    elif is_settled and forecaster.has_host and not forecaster.is_safe(group):
        smaller = min(forecaster.groups(), key=lambda each: forecaster.estimate(each).cost, default=group)
        why = "with so few others, hostile miners could be the majority, and more machines would slow the run"
        choice = replace(forecaster.choice(smaller), left_out=dict.fromkeys(candidates.keys() - set(smaller), why))
    else:
        needs_updates = forecaster.has_host and any(hotkey in candidates for hotkey in receiving)
        choice = forecaster.choice(group, needs_updates or _streams_between_reviews(forecaster, results))
    return replace(choice, left_out={**dismissed, **choice.left_out})


def to_recall(
    results: Results, run: Run, connected: Collection[Hotkey], verified: Mapping[Hotkey, float]
) -> set[Hotkey]:
    """Return the miners to bring back, if a review is due and an earlier arrangement with them was better.

    `results`: the measured progress of each arrangement.
    `run`: the sizes of the run.
    `connected`: all miners that could work now.
    `verified`: the share of each miner's work that the audits confirm, where that is not all.
    """
    if not (results.is_due and results.is_measured):
        return set()
    possible = [each for each in results.earlier if all(hotkey in connected for hotkey in each.miners)]
    best = max(possible, key=lambda each: each.gain(run, verified).speedup, default=results.present)
    to_beat = max(results.present.gain(run, verified).speedup, results.alone or 0.0)
    if best.gain(run, verified).speedup <= _MARGIN * to_beat:
        return set()
    return set(best.miners) - set(results.present.miners)


def measured_gain(results: Results, workload: Workload, run: Run, verified: Mapping[Hotkey, float]) -> Gain | None:
    """Return the throughput and token cost of the last round's group, relative to one machine.

    It is None until the group is measured, and for a single miner.
    `results`: the measured progress of each arrangement.
    `workload`: the miners' speeds, of which the highest is the reference unless the host has trained alone.
    `run`: the sizes of the run.
    `verified`: the share of each miner's work that the audits confirm, where that is not all.
    """
    miners = results.present.miners
    if not results.is_measured or len(miners) < 2 or not set(miners) <= set(workload.asked):
        return None
    speeds = [verified.get(hotkey, 1.0) / pace for hotkey in miners if (pace := workload.speed(hotkey).pace)]
    reference = results.alone or max(speeds, default=0.0)
    return results.present.gain(run, verified, reference) if reference else None


def _streams_between_reviews(forecaster: Forecaster, results: Results) -> bool | None:
    """Return True if the next round must stream, False if it must use gradients, and None if the forecast decides.

    Streaming goes on once it has begun, because its end costs a closing round. For a group whose streaming has been
    measured before, it begins again only if a review is due and that was better. Beside a host, it must be forecast to
    be over 1.5 times as fast.
    """
    if forecaster.present:
        return True
    everyone = forecaster.candidates
    if earlier := results.of(everyone, streams=True):
        if not (results.is_due and results.is_measured):
            return False
        verified = {hotkey: each.verified for hotkey, each in everyone.items()}
        before, now = (each.gain(forecaster.run, verified).speedup for each in (earlier, results.present))
        return before > _MARGIN * now
    if not forecaster.has_host:
        return None
    # A host checks every round of a newcomer. Its pauses then make gradients look slower than they will be.
    is_clear = forecaster.estimate(everyone, streams=False).cost > _CLEAR_MARGIN * forecaster.estimate(everyone).cost
    return None if is_clear else False


def _dismissed(forecaster: Forecaster, judged: Collection[Hotkey], failing: Mapping[Hotkey, str]) -> dict[Hotkey, str]:
    """Return the remote miners to leave out without waiting for a measurement, each with the reason.

    A miner stays if the others would be too few without it.
    `judged`: the miners whose links are examined; one goes if its link would slow the run at any speed of its device.
    `failing`: the miners that go whatever their links, with the reasons.
    """
    candidates = forecaster.candidates
    dismissed: dict[Hotkey, str] = {}
    if forecaster.has_host:  # `arrange` makes the rest safe
        forecaster = replace(forecaster, is_safe=lambda _group: True)

    def dismiss(hotkey: Hotkey, why: str) -> bool:
        is_allowed = forecaster.allows([each for each in candidates if each not in (hotkey, *dismissed)])
        if is_allowed:
            dismissed[hotkey] = why
        return is_allowed

    for hotkey, why in failing.items():
        if not candidates[hotkey].loopback:
            dismiss(hotkey, why)
    links = {key: forecaster.usefulness(key, by_speed=0, by_link=1) for key in candidates if key not in dismissed}
    for hotkey in sorted(links, key=links.__getitem__):  # the slowest first
        if candidates[hotkey].loopback or hotkey not in judged:
            continue
        streams, quality, _ = links[hotkey]
        is_better = {key: link[:2] > (streams, _SLOWER_LINK * quality) for key, link in links.items()}
        others = [key for key in links if candidates[key].loopback or (is_better[key] and candidates[key].has_answered)]
        is_hopeless = bool(others) and _is_hopeless(forecaster, hotkey, others)
        if not (is_hopeless and dismiss(hotkey, forecaster.why_not(hotkey, others))):
            break
    return dismissed


def _is_hopeless(forecaster: Forecaster, hotkey: Hotkey, others: Sequence[Hotkey]) -> bool:
    """Whether the miner `hotkey` would slow the `others`, even with the best speed and link that it may have."""
    candidate = forecaster.candidates[hotkey]
    machine = candidate.machine
    if not candidate.has_answered:
        down = machine.down / candidate.sharers
        machine = Machine(machine.speed, down, min(down, machine.up))
    fastest = max(forecaster.candidates[each].machine.speed for each in others)
    hopes = (machine, replace(machine, speed=max(machine.speed, _HOPE * fastest)))
    best = min(forecaster.changing({hotkey: each}).estimate([*others, hotkey]).cost for each in hopes)
    return best > _MARGIN * forecaster.estimate(others).cost


def _review(forecaster: Forecaster, results: Results) -> Choice:
    """Return the miners and the algorithm with which the run learns fastest.

    The present ones stay unless an earlier measurement, a forecast, or the host alone is clearly better.
    """
    verified = {hotkey: each.verified for hotkey, each in forecaster.candidates.items()}
    progress = results.present.gain(forecaster.run, verified).speedup
    streams = bool(forecaster.present)
    best = _Option(progress, [*forecaster.candidates], streams)
    to_beat = max(_MARGIN, results.present.uncertainty) * progress
    for option in _options(forecaster, results, progress, verified):
        if option.progress > to_beat:
            best = option
            to_beat = option.progress
    host = [hotkey for hotkey, each in forecaster.candidates.items() if each.loopback]
    if results.alone and results.alone > results.present.uncertainty * best.progress and forecaster.allows(host):
        best = _Option(results.alone, host, streams=False, is_measured=True)
    choice = forecaster.choice(best.group, best.streams)
    if not (best.is_measured and progress):
        return choice
    measured = f"the run learnt {best.progress / progress:.2f} times as fast without it"
    return replace(choice, left_out={hotkey: f"{measured}: {why}" for hotkey, why in choice.left_out.items()})


def _far_better(forecaster: Forecaster, results: Results) -> _Option | None:
    """Return the best unmeasured option if it is forecast to be over 1.5 times as fast as the present one, or None.

    The option's `progress` is that ratio, not tokens a second.
    """
    best = max(_proposals(forecaster, results, progress=1.0), key=lambda each: each.progress, default=None)
    return best if best and best.progress > _CLEAR_MARGIN else None


def _options(
    forecaster: Forecaster, results: Results, progress: float, verified: Mapping[Hotkey, float]
) -> Iterator[_Option]:
    """Yield each other group and algorithm that could work now, with its measured or expected speed of learning.

    `forecaster`: has the present miners.
    `results`: the measurements of earlier groups.
    `progress`: the present group's measured speed of learning, in tokens a second; forecasts are scaled to it.
    `verified`: the share of each miner's work that the audits confirm.
    """
    everyone = [*forecaster.candidates]
    streams = bool(forecaster.present)
    for stretch in results.earlier:
        is_possible = set(stretch.miners) <= set(everyone) and forecaster.allows(stretch.miners)
        if is_possible and not stretch.is_of(everyone, streams=streams):
            measured = stretch.gain(forecaster.run, verified).speedup
            yield _Option(measured, stretch.miners, bool(stretch.exchange), is_measured=True)
    yield from _proposals(forecaster, results, progress)


def _proposals(forecaster: Forecaster, results: Results, progress: float) -> Iterator[_Option]:
    """Yield each group and algorithm that has not been measured, with its expected speed of learning.

    That is `progress`, the present group's speed of learning, times the speed-up that the forecast expects.
    """
    everyone = [*forecaster.candidates]
    streams = bool(forecaster.present)
    views = (forecaster, _with_credible_speeds(forecaster))  # a proposal must be good in both
    present_costs = [view.estimate(everyone, streams).cost for view in views]
    for group in (everyone, *forecaster.groups()):
        will_stream = bool(forecaster.estimate(group).exchange)
        if not results.of(group, streams=will_stream):
            costs = [view.estimate(group, will_stream).cost for view in views]
            ratio = min(present / cost for present, cost in zip(present_costs, costs, strict=True))
            yield _Option(progress * ratio, group, will_stream)


def _with_credible_speeds(forecaster: Forecaster) -> Forecaster:
    """Return a copy with the speeds of remote miners capped at the upper quartile of all.

    A hostile miner that answers at once with junk looks very fast, and must not get honest ones left out. The copy
    charges no first download to the capped miners.
    """
    machines = {hotkey: each.machine for hotkey, each in forecaster.candidates.items()}
    credible = sorted(each.speed for each in machines.values())[-1 - len(machines) // 4]
    faster = [
        key for key, each in machines.items() if each.speed > credible and not forecaster.candidates[key].loopback
    ]
    return forecaster.changing({hotkey: replace(machines[hotkey], speed=credible) for hotkey in faster})
