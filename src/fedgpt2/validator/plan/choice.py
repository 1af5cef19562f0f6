"""Forecast which of some miners reach a loss soonest, by which algorithm, and say why the others would not help.

A forecast only proposes. During a run, `arrangement` weighs it against the measured results.

A miner that joins or returns lengthens the chosen streaming rounds. The validator keeps the last 63 updates, and these
nearly fill its uplink, which would leave too little of it to send the complete weights before they are too old.
"""

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_high, median_low

from fedgpt2.protocol.messages import MAX_UPDATES
from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.forecast import Estimate, Exchange, Machine, Run, estimates, gap, streaming_estimate
from fedgpt2.validator.plan.link import ROUND_TRIPS
from fedgpt2.validator.plan.workload import Workload, max_outliers

__all__ = [
    "UNCONFIRMED",
    "WORTH",
    "Candidate",
    "Choice",
    "Forecaster",
    "awaiting_return",
    "choose",
    "machines_of",
    "with_time_to_join",
]

UNCONFIRMED = "the audits do not confirm its work; it should run an unchanged `fedgpt2 join`"
WORTH = 0.95  # the present exchange stays, and all miners take part, unless the time is otherwise at most this share
_FASTEST = 1e-9  # seconds per token of a miner that answered at once
_ALL_SIZES = 8  # of more miners than this, only some numbers are tried
_SMALL_SHARE = 0.1  # of a group's tokens; checks and exchanges cost about as much
_CLEARLY = 1.5  # so many times as slow is more than the noise of a link's measurement

_ROUNDS = MAX_UPDATES // 4  # for a download; the weights may be old when it begins, and orders need some to grow


@dataclass(frozen=True)
class Candidate:
    """A miner that could get an order."""

    machine: Machine
    streams: bool = True  # whether it can take streaming local steps
    loopback: bool = False  # whether it is on the validator's machine
    joining: float = 0.0  # seconds until it has the weights
    duplex: bool = True  # whether it can answer before it has the update
    sharers: int = 1  # miners that shared the validator's uplink when its link was measured
    verified: float = 1.0  # share of its work that the audits confirm
    has_answered: bool = True  # if not, its speed and its upload are guesses


@dataclass(frozen=True)
class Choice:
    """How a round trains, and with which machines."""

    estimate: Estimate
    machines: Mapping[Hotkey, Machine]
    left_out: Mapping[Hotkey, str] = field(default_factory=dict)  # with the reasons


@dataclass(frozen=True)
class Forecaster:
    """Estimates how soon groups of the `candidates` would reach a loss.

    Estimates cover the whole run. `left`, the tokens that remain, only decides how much a newcomer can still add.
    """

    run: Run
    candidates: Mapping[Hotkey, Candidate]
    left: int
    min_miners: int = 1
    present: Exchange | None = None  # of the last round; None: gradients
    forced: bool = False  # stream if the miners can
    may_stream: bool = True  # whether settings and data allow it
    is_safe: Callable[[Collection[Hotkey]], bool] = lambda _group: True  # whether no hostile majority is possible
    already_out: int = 0  # connected miners that are left out

    def allows(self, group: Collection[Hotkey]) -> bool:
        """Whether the run may go on with only the miners in `group`, which needs `min_miners` and must pass `is_safe`.

        Without a miner on the validator's machine, only about a quarter of all miners may be left out: a stranger that
        answers at once with junk looks infinitely fast, and must not get the run to itself.
        """
        n_miners = len(self.candidates) + self.already_out
        keeps_most = self.has_host or n_miners - len(group) <= max_outliers(n_miners)
        return len(group) >= self.min_miners and keeps_most and self.is_safe(group)

    @property
    def has_host(self) -> bool:
        """Whether a candidate is on the validator's machine."""
        return any(each.loopback for each in self.candidates.values())

    def groups(self) -> Iterator[list[Hotkey]]:
        """Yield smaller groups worth trying: all candidates less the 1, 2, 3, ... worst remote ones.

        Miners are ranked in three ways: by link, by device, and by both. Only groups that pass `allows` are yielded.
        """
        remote = [hotkey for hotkey, each in self.candidates.items() if not each.loopback]
        counts = {*range(1, _ALL_SIZES + 1), *(1 << power for power in range(len(remote).bit_length())), len(remote)}
        counts.add(max_outliers(len(self.candidates)))
        seen = set()
        for by_speed, by_link in ((0, 1), (1, 0), (1, 1)):
            remote.sort(key=lambda hotkey: self.usefulness(hotkey, by_speed=by_speed, by_link=by_link))
            for count in sorted(counts):
                gone = frozenset(remote[:count])
                group = [hotkey for hotkey in self.candidates if hotkey not in gone]
                if gone and gone not in seen and self.allows(group):
                    seen.add(gone)
                    yield group

    def usefulness(self, hotkey: Hotkey, *, by_speed: int, by_link: int) -> tuple[bool, float, float]:
        """Return a key that sorts the least useful miner first: (allows streaming, quality, tokens a second).

        The quality is speed ** `by_speed` / (seconds of a round's transfers) ** `by_link`; both powers are 0 or 1.
        """
        candidate = self.candidates[hotkey]
        machine = candidate.machine
        seconds = gap(self.run, machine, *(self.present or Exchange(1, 1, 1)).bytes(self.run.parameters))
        is_no_obstacle = candidate.streams or not self.may_stream
        return is_no_obstacle, machine.speed**by_speed / max(seconds, _FASTEST) ** by_link, machine.speed

    def machines(self, group: Collection[Hotkey]) -> dict[Hotkey, Machine]:
        """Return the speed and link that each miner in `group` would have if only they shared the validator's uplink.

        Fewer miners make a download faster than it was measured, but only up to the rate of the miner's own upload.
        """
        remote = sum(not self.candidates[hotkey].loopback for hotkey in group)
        found = {}
        for hotkey in group:
            candidate = self.candidates[hotkey]
            machine = candidate.machine
            down = max(machine.down * remote / candidate.sharers, machine.up)
            found[hotkey] = replace(machine, down=min(machine.down, down))
        return found

    def estimate(self, group: Collection[Hotkey], streams: bool | None = None) -> Estimate:
        """Return the duration and token cost of the run for `group`, by the algorithm that reaches a loss soonest.

        The present algorithm is kept unless another saves about 5% of the time.
        `streams`: True to stream if the group can and has a remote miner, False to use gradients, None to take the
        better one. With `forced`, a group that can stream does so whatever `streams` says.
        """
        members = [self.candidates[hotkey] for hotkey in group]
        machines = [*self.machines(group).values()]
        if not all(each.joining for each in members):  # a newcomer counts for the time in which it has the weights
            remaining = self.left / sum(each.machine.speed for each in members if not each.joining)
            shares = [max(1e-3, 1 - each.joining / remaining) for each in members]
            machines = [replace(each, speed=each.speed * share) for each, share in zip(machines, shares, strict=True)]
        can_stream = self.may_stream and all(each.streams for each in members)
        is_useful = not all(each.loopback for each in members) and streams is not False
        streaming = can_stream and (self.forced or is_useful)
        must_stream = streaming and (self.forced or streams is True)
        duplex = all(each.duplex for each in members)
        has_begun = self.present is not None  # what a short run loses by streaming at all is then lost anyway
        options = estimates(self.run, machines, streaming=streaming, duplex=duplex, forced=must_stream or has_begun)
        allowed = [each for each in options if each.exchange or not must_stream]
        return min(allowed, key=lambda each: each.cost * (WORTH if each.exchange == self.present else 1.0))

    def choice(self, group: Sequence[Hotkey], streams: bool | None = None) -> Choice:
        """Return the decision to train with `group`, and why each other candidate is left out.

        `streams`: True to stream if the group can and has a remote miner, False to use gradients, None to take the
        better one. With `forced`, a group that can stream does so whatever `streams` says.
        """
        left_out = {hotkey: self.why_not(hotkey, group) for hotkey in self.candidates if hotkey not in group}
        return Choice(self.estimate(group, streams), self.machines(group), left_out)

    def changing(self, changed: Mapping[Hotkey, Machine]) -> "Forecaster":
        """Return a copy that assumes the `changed` speeds and links for some miners, and that they need no download."""
        others = {
            hotkey: replace(self.candidates[hotkey], machine=machine, joining=0.0)
            for hotkey, machine in changed.items()
        }
        return replace(self, candidates={**self.candidates, **others})

    def why_not(self, hotkey: Hotkey, group: Sequence[Hotkey]) -> str:
        """Say what keeps a miner from helping `group`, and what would change that."""
        candidate = self.candidates[hotkey]
        machine = candidate.machine
        others = [self.candidates[each].machine for each in group]
        share = machine.speed / sum(each.speed for each in (machine, *others))
        too_slow = f"it adds {share:.1%} to the group's speed, which is less than it costs; a faster device would help"
        if candidate.verified < 0.5:
            return UNCONFIRMED
        if candidate.has_answered and share < _SMALL_SHARE / len(group):
            return too_slow
        if self.may_stream and not candidate.streams:
            return "it cannot stream with a work log; update that miner, or give it more memory"

        def helps_with_instant_links(of: Sequence[Hotkey]) -> bool:
            instant = self.changing({each: Machine(self.candidates[each].machine.speed) for each in of})
            return instant.estimate([*group, hotkey]).cost < WORTH * self.estimate(group).cost

        remedy = f"{'a longer run' if self.may_stream else 'a larger --optimizer.batch'} would help"
        is_shared = candidate.sharers > 1 and machine.down > _CLEARLY * machine.up
        usual_link = max(each.down + each.up for each in others)
        is_slowest = len(group) > 1 and machine.down + machine.up > _CLEARLY * usual_link
        if is_slowest or (not is_shared and helps_with_instant_links([hotkey])):
            rates = f"at most {_mbits(machine.down)} Mbit/s down"
            if candidate.has_answered:
                rates = f"{_mbits(machine.down)} Mbit/s down and {_mbits(machine.up)} up"
            return f"its connection to the host, with {rates}, is too slow for this run; a faster one or {remedy}"
        if is_shared and helps_with_instant_links([*group, hotkey]):
            return f"the host's uplink is too slow for more machines; --mirror.store, a faster uplink or {remedy}"
        if share < _SMALL_SHARE and _CLEARLY * machine.speed < median_high(each.speed for each in others):
            return too_slow
        return f"this run is too short, or its steps too small, to gain from a further machine; {remedy}"


def _mbits(seconds_per_byte: float) -> str:
    mbits = 8e-6 / max(seconds_per_byte, _FASTEST)
    return f"{mbits:,.0f}" if mbits >= 100 else f"{mbits:.3g}"


def machines_of(workload: Workload, hotkeys: Sequence[Hotkey], local: Collection[Hotkey] = ()) -> dict[Hotkey, Machine]:
    """Return each miner's measured speed and link, with medians for what is unknown; nothing if no speed is known.

    `local`: the miners on the validator's machine, whose links say nothing about those of the others.
    """
    speeds = {hotkey: workload.speed(hotkey) for hotkey in hotkeys}
    paces = [each.pace for each in speeds.values() if each.pace is not None]
    if not paces:
        return {}
    links = [each.link for hotkey, each in speeds.items() if hotkey not in local]
    usual_down = median_high([link.down for link in links if link.down] or [0.0])
    usual_ratio = median_high([link.up / link.down for link in links if link.up and link.down] or [1.0])
    machines = {}
    for hotkey, speed in speeds.items():
        link = speed.link
        pace = median_low(paces) if speed.pace is None else speed.pace
        down = link.down or (0.0 if hotkey in local else usual_down)
        machines[hotkey] = Machine(
            speed=1 / max(pace, _FASTEST),
            down=down,
            up=link.up or down * usual_ratio,
            latency=ROUND_TRIPS * link.round_trip,
            extra_down=median_high(link.extra_downs or [0]),
            extra_up=median_high(link.extra_ups or [0]),
        )
    return machines


def choose(forecaster: Forecaster) -> Choice:
    """Return the miners and the algorithm that the forecast expects to reach a loss soonest.

    All candidates take part unless a smaller group saves over 5% of the time, or is needed for forced streaming.
    """
    everyone = [*forecaster.candidates]

    def cost(group: Sequence[Hotkey]) -> tuple[bool, float]:
        estimate = forecaster.estimate(group)
        return forecaster.forced and estimate.exchange is None, estimate.cost * (WORTH if group == everyone else 1.0)

    return forecaster.choice(min([everyone, *forecaster.groups()], key=cost))


def with_time_to_join(choice: Choice, downloads: Mapping[Hotkey, float]) -> Choice:
    """Return `choice` with longer streaming rounds, which leave bandwidth for the downloads of newcomers.

    `choice` is unchanged unless it streams and has both newcomers and other miners. The added time is bounded by the
    ratio of newcomers to other miners, because a hostile miner can make its download last.
    `downloads`: the seconds that each newcomer needs for the complete weights.
    """
    seconds = [downloads[hotkey] for hotkey in choice.machines if hotkey in downloads]
    working = len(choice.machines) - len(seconds)
    if not (choice.estimate.exchange and seconds and working):
        return choice
    period = choice.estimate.period
    # A miner that works alone drifts from nobody, and fewer rounds leave the newcomers fewer updates to catch up on.
    rounds = _ROUNDS / 2 if working == 1 else _ROUNDS
    further = min(max(seconds) / rounds, 2 * period * len(seconds) / working)
    return replace(choice, estimate=replace(choice.estimate, period=period + further))


def awaiting_return(run: Run, candidates: Mapping[Hotkey, Candidate], before: StreamRecord) -> Choice:
    """Return a choice that keeps streaming after the last remote miner has vanished, so that it can return cheaply.

    By themselves the local miners would take much shorter rounds, after a few of which the vanished one would need the
    complete weights again.
    `candidates`: the miners on the validator's machine.
    `before`: the round in which it vanished, whose length and fragments are kept.
    """
    exchange = Exchange.of(before)
    exchange = replace(exchange, duplex=exchange.duplex and all(each.duplex for each in candidates.values()))
    machines = {hotkey: each.machine for hotkey, each in candidates.items()}
    estimate = streaming_estimate(run, [*machines.values()], exchange)
    return Choice(replace(estimate, period=max(estimate.period, before.seconds)), machines)
