"""Which miners help a run, and why do the others not? The forecast says so."""

import math
from collections.abc import Callable, Collection, Iterator, Sequence

from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import WORTH, Forecaster, Machine

_SIZES = 16  # of the smaller groups that are tried, at most


def best_group(
    forecaster: Forecaster, judged: Collection[Hotkey], allows: Callable[[Collection[Hotkey]], bool]
) -> list[Hotkey]:
    """Return the candidates with which the run would reach a loss soonest.

    These are all, unless a smaller group saves a twentieth of the time.
    `judged`: the miners that the group may lack.
    `allows`: tells whether the run may go on with only a given group.
    """
    everyone = [*forecaster.candidates]
    if not judged:
        return everyone
    allowed = [group for group in _smaller_groups(forecaster, judged) if allows(group)]
    if allows(everyone) or not allowed:
        allowed.insert(0, everyone)
    return min(allowed, key=lambda group: forecaster.estimate(group).cost * (WORTH if group is everyone else 1.0))


def _smaller_groups(forecaster: Forecaster, judged: Collection[Hotkey]) -> Iterator[list[Hotkey]]:
    """Yield all candidates less the 1, 2, 3, ... worst `judged` ones: by link, by device, and by both."""
    machines = {hotkey: forecaster.candidates[hotkey].machine for hotkey in judged}
    orders = (
        sorted(machines, key=lambda key: (-_link_seconds(machines[key]), machines[key].speed)),
        sorted(machines, key=lambda key: (machines[key].speed, -_link_seconds(machines[key]))),
        sorted(machines, key=lambda key: -_link_seconds(machines[key]) / machines[key].speed),
    )
    counts = range(len(judged), 0, -math.ceil(len(judged) / _SIZES))
    for gone in dict.fromkeys(frozenset(order[:count]) for count in reversed(counts) for order in orders):
        if group := [hotkey for hotkey in forecaster.candidates if hotkey not in gone]:
            yield group


def without_stragglers(
    forecaster: Forecaster,
    group: list[Hotkey],
    judged: Collection[Hotkey],
    allows: Callable[[Collection[Hotkey]], bool],
) -> list[Hotkey]:
    """Return `group` without the miners that add under a twentieth, and need longer for a sequence than a round takes.

    `judged`, `allows`: as for `best_group`.
    """
    speeds = {hotkey: forecaster.candidates[hotkey].machine.speed for hotkey in group}
    known = [hotkey for hotkey in group if not forecaster.candidates[hotkey].joining] or group
    minor = [hotkey for hotkey in known if hotkey in judged and _share(forecaster, hotkey, known) < 1 - WORTH]
    major = [hotkey for hotkey in known if hotkey not in minor]
    period = forecaster.estimate(major).period if minor and major else math.inf
    for hotkey in sorted(minor, key=speeds.__getitem__):
        others = [each for each in group if each != hotkey]
        if speeds[hotkey] * period < forecaster.run.seq_len and allows(others):
            group = others
    return group


def why_not(forecaster: Forecaster, hotkey: Hotkey, group: Sequence[Hotkey]) -> str:
    """Say what keeps a miner from helping `group`, and what would change that."""
    candidate = forecaster.candidates[hotkey]
    machine = candidate.machine
    larger = [*group, hotkey]
    to_beat = WORTH * forecaster.estimate(group).cost

    def helps_with_instant_links(of: Sequence[Hotkey]) -> bool:
        instant = forecaster.changing({each: Machine(forecaster.candidates[each].machine.speed) for each in of})
        return instant.estimate(larger).cost < to_beat

    share = _share(forecaster, hotkey, larger)
    too_slow = f"it adds {share:.1%} to the group's speed, which is less than it costs; a faster device would help"
    remedy = f"{'a larger --optimizer.batch' if forecaster.streaming == 'off' else 'a longer run'} would help"
    speed_of_others = min(forecaster.candidates[each].machine.speed for each in group)
    if candidate.has_answered and share < 1 - WORTH and machine.speed < WORTH * speed_of_others:
        return too_slow
    is_uplink_shared = candidate.sharers > 1 and WORTH * machine.down > machine.up
    if not is_uplink_shared and helps_with_instant_links([hotkey]):
        rates = f"at most {_mbits(machine.down)} Mbit/s down"
        if candidate.has_answered:
            rates = f"{_mbits(machine.down)} Mbit/s down and {_mbits(machine.up)} up"
        return f"its connection to the host, with {rates}, is too slow for this run; a faster one or {remedy}"
    if is_uplink_shared and helps_with_instant_links(larger):
        return f"the host's uplink is too slow for more machines; --mirror.store, a faster uplink or {remedy}"
    if machine.speed < speed_of_others / len(larger):
        return too_slow
    return f"this run is too short, or its steps too small, to gain from a further machine; {remedy}"


def _share(forecaster: Forecaster, hotkey: Hotkey, group: Sequence[Hotkey]) -> float:
    speeds = {each: forecaster.candidates[each].machine.speed for each in group}
    return speeds[hotkey] / sum(speeds.values())


def _link_seconds(machine: Machine) -> float:
    return machine.down + machine.up


def _mbits(seconds_per_byte: float) -> str:
    mbits = 8e-6 / seconds_per_byte if seconds_per_byte else math.inf
    return f"{float(f'{mbits:.3g}'):,g}"
