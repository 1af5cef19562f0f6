"""Choose the way of training and the miners that reach a loss soonest, by `forecast` and what was measured.

So a machine that joins never slows a run: it gets orders if the run is then expected to end sooner. Of miners that the
operator does not run, at most a few (`exceptions`) are left out unless it has some of its own; a stranger that answers
at once with junk looks infinitely fast, and must not get the run to itself.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.plan.forecast import Estimate, Exchange, Machine, Run, estimates
from fedgpt2.plan.link import ROUND_TRIPS
from fedgpt2.plan.workload import Workload, exceptions
from fedgpt2.types import Hotkey

__all__ = ["Candidate", "Choice", "choose", "machines_of"]

_WORTH = 0.95  # the present way stays, and all miners take part, unless the time is otherwise at most this share
_ASYMMETRY = 5  # of a link whose upload is not measured yet, as is usual at home
_FASTEST = 1e-9  # seconds per token of a miner that answered at once


@dataclass(frozen=True)
class Candidate:
    """A miner that could get an order."""

    machine: Machine
    streams: bool = True  # whether it can take streaming local steps
    loopback: bool = False  # whether it is on the validator's machine
    joining: float = 0.0  # seconds until it has the weights
    duplex: bool = True  # whether it can answer before it has the update


@dataclass(frozen=True)
class Choice:
    """How a round trains, and with which machines."""

    estimate: Estimate
    machines: Mapping[Hotkey, Machine]
    left_out: Mapping[Hotkey, str] = field(default_factory=dict)  # with the reasons


def machines_of(workload: Workload, hotkeys: Sequence[Hotkey]) -> dict[Hotkey, Machine]:
    """Return the measured speeds and links, with the usual for what is not known; none if no speed is known."""
    speeds = {hotkey: workload.speed(hotkey) for hotkey in hotkeys}
    paces = [each.pace for each in speeds.values() if each.pace is not None]
    usual_down = median_high([each.link.down for each in speeds.values() if each.link.down] or [0.0])
    usual_ratio = [each.link.up / each.link.down for each in speeds.values() if each.link.up and each.link.down]
    machines = {}
    for hotkey, speed in speeds.items() if paces else ():
        pace, down = median_low(paces) if speed.pace is None else speed.pace, speed.link.down or usual_down
        ratio = _ASYMMETRY if down > 2 * usual_down or not usual_ratio else median_high(usual_ratio)
        latency = ROUND_TRIPS * speed.link.round_trip
        machines[hotkey] = Machine(1 / max(pace, _FASTEST), down, speed.link.up or ratio * down, latency)
    return machines


def choose(
    run: Run,
    candidates: Mapping[Hotkey, Candidate],
    *,
    left: int,
    least: int = 1,
    present: Exchange | None = None,
    forced: bool = False,
    may_stream: bool = True,
) -> Choice:
    """Choose for the last `left` tokens of the run, with at `least` so many miners.

    `present`: the exchange of the last round, None for gradients. `forced`: stream if the miners can.
    `may_stream`: whether the data allows it.
    """
    options = [
        (estimate, group)
        for group in _groups(candidates, least)
        for estimate in _estimates(run, [candidates[hotkey] for hotkey in group], left, forced=forced and may_stream)
        if may_stream or estimate.exchange is None
    ]

    def cost(option: tuple[Estimate, Sequence[Hotkey]]) -> tuple[bool, float]:
        estimate, group = option
        changes = (estimate.exchange != present) + (len(group) < len(candidates))
        return forced and estimate.exchange is None, estimate.cost / _WORTH**changes

    best, group = min(options, key=cost)
    everyone = min(estimate.cost for estimate, its in options if len(its) == len(candidates))
    left_out = {key: _why(each, everyone / best.cost) for key, each in candidates.items() if key not in group}
    return Choice(best, {hotkey: candidates[hotkey].machine for hotkey in group}, left_out)


def _groups(candidates: Mapping[Hotkey, Candidate], least: int) -> Iterator[list[Hotkey]]:
    """Yield all miners, and then fewer: those that cannot stream go first, then those with the slowest links."""
    remote = [hotkey for hotkey, each in candidates.items() if not each.loopback]
    remote.sort(key=lambda hotkey: _usefulness(candidates[hotkey]))
    spared = len(remote) if len(remote) < len(candidates) else exceptions(len(candidates))
    most = max(0, min(spared, len(candidates) - least))
    for count in sorted({0, most, *(1 << doubled for doubled in range(most.bit_length()))}):  # few, for many miners
        gone = set(remote[:count])
        yield [hotkey for hotkey in candidates if hotkey not in gone]


def _usefulness(candidate: Candidate) -> tuple[bool, float, float]:
    machine = candidate.machine
    return candidate.streams, -machine.down - machine.up, machine.speed


def _estimates(run: Run, group: Sequence[Candidate], left: int, *, forced: bool) -> Iterator[Estimate]:
    """Estimate the ways of a group. A newcomer counts for the share of the remaining time in which it has weights."""
    remaining = left / sum(each.machine.speed for each in group if not each.joining or _all_new(group))
    machines = [
        replace(each.machine, speed=each.machine.speed * max(1e-3, 1 - each.joining / remaining)) for each in group
    ]
    streaming = all(each.streams for each in group) and (forced or not all(each.loopback for each in group))
    machines = [each.machine for each in group] if _all_new(group) else machines
    duplex = all(each.duplex for each in group)
    return estimates(run, machines, streaming=streaming, duplex=duplex, forced=forced)


def _all_new(group: Sequence[Candidate]) -> bool:
    return all(each.joining for each in group)


def _why(candidate: Candidate, slowdown: float) -> str:
    machine = candidate.machine
    effect = f"the run would take {slowdown:,.1f} times as long with all machines as without this one"
    if not candidate.streams:
        return f"{effect}, because it cannot stream with a work log: update that miner, or give it more memory"
    rates = f"{8e-6 / machine.down:.3g} Mbit/s down and {8e-6 / machine.up:.3g} up" if machine.down else "its link"
    return f"{effect}: the run is too short, or its rounds too quick, for {rates}"
