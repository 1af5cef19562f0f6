"""How long would a run take on given machines, with either algorithm, and how much would its tokens then teach?

With gradients, a token teaches as much as on one machine, but the miners wait after each batch for the gap: their
upload, the validator's pause, their download. With streaming local steps they never wait, but need more tokens:

    drift = c (sqrt(n) - 1) (lag / length of the run)^0.7, times the cost of few bits
    token factor = 1 + drift, times the cost of a larger batch than one machine's (`schedule.token_factor`)

n is the number of equal miners that the group amounts to. The lag is the mean time until the other miners have a local
step: half a pass over the fragments, and then the gap. Neither depends on the model's size. The constants are fitted to
the scale model (studies/streaming.md).
"""

import math
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import product
from statistics import median

from msgspec import UNSET

from fedgpt2.config import Emulation
from fedgpt2.protocol.round_record import Gain, RoundRecord, StreamRecord
from fedgpt2.protocol.streaming import BITS, FRAGMENTS, Fragment
from fedgpt2.training.optim.streaming_laws import equal_miners
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.schedule import Overheads, fastest_batch, token_factor
from fedgpt2.validator.plan.speed import GROWTH, remembered
from fedgpt2.validator.plan.workload import Workload, upper_quartile

_DRIFT = 13.0  # c
_TUNING_DRIFT = 6.0  # c for a pretrained model, whose copies stay closer to each other
_LAG_POWER = 0.7
_PASSES = 16  # of an iteration that converges quickly
_ANSWER_BITS = {1: 1.3, 2: 1.02, 4: 1.0}  # -> factor of the further tokens
_UPDATE_BITS = {1: 1.45, 2: 1.15, 4: 1.0}
_MAX_PARTS = 5  # into which miners divide one machine's batch; steps on less are mostly noise
_MAX_STEPS = 20  # of a round; MuLoCo has trained with up to 120 between two exchanges of a weight
_FEW_FRAGMENTS = 2  # of adapters, if the links have time to spare; a single one marks a closing round
_MARGIN = 1.1  # a round is this much longer than its transfers, so that few updates are late


@dataclass(frozen=True)
class Machine:
    """A miner's speed, and its link while the validator serves all other miners too."""

    speed: float  # tokens a second
    down: float = 0.0  # seconds per byte to the miner
    up: float = 0.0
    latency: float = 0.0  # seconds of a round's round trips
    extra_down: int = 0  # bytes that come with each update
    extra_up: int = 0  # and that go with each answer


@dataclass(frozen=True)
class Run:
    """The sizes of a run and its transfers, on which a forecast depends."""

    parameters: int
    tokens: int
    batch: int  # tokens of one machine's step
    pause: float  # seconds of the validator between two rounds
    weights_bytes: int  # that a miner gets in a round with gradients
    gradient_bytes: int
    seq_len: int = 1  # tokens of the smallest order
    is_pretrained: bool = False
    has_adapters: bool = False


@dataclass(frozen=True)
class Exchange:
    """The fragments and precisions in which streaming rounds send pseudo-gradients and updates."""

    fragments: int
    answer_bits: int
    update_bits: int
    duplex: bool = False  # whether a miner uploads its answer while it still downloads the last update

    @classmethod
    def of(cls, stream: StreamRecord) -> "Exchange":
        """Return the fragments and bits of a streaming round; for a closing round, the usual number of fragments."""
        return cls(stream.usual_fragments, stream.answer_bits, stream.update_bits, stream.patience is not UNSET)

    def __str__(self) -> str:
        bits = f"{self.answer_bits} bit{'s' * (self.answer_bits > 1)} up and {self.update_bits} down"
        when = " at the same time" if self.duplex else ""
        return f"local steps that exchange one of {self.fragments} fragments a round, in {bits}{when}"

    def is_like(self, other: "Exchange | None") -> bool:
        """Whether the `other` differs at most in its number of fragments."""
        return other is not None and replace(other, fragments=self.fragments) == self

    def lag(self, period: float) -> float:
        """Return the mean seconds until the others have a miner's step: half a pass over the fragments, and a round."""
        return (self.fragments / 2 + 1) * period

    def bytes(self, parameters: int) -> tuple[int, int]:
        """Return the most bytes of an update and of an answer."""
        update = Fragment(0, self.fragments, self.update_bits)
        answer = Fragment(0, self.fragments, self.answer_bits)
        return update.data_bytes(parameters), answer.data_bytes(parameters)


@dataclass(frozen=True)
class Estimate:
    """The expected duration of a run with some machines and one algorithm, and what its tokens are worth."""

    seconds: float  # for the run's tokens
    period: float  # seconds of a round
    exchange: Exchange | None = None  # None: gradients
    token_factor: float = 1.0  # one machine reaches the same loss with the run's tokens divided by this
    steps: int = 1  # optimizer steps in a round

    @property
    def cost(self) -> float:
        """The run's seconds times its token factor, which is proportional to the time until a given loss."""
        return self.seconds * self.token_factor


def shared_link(links: Emulation, miners: int) -> tuple[float, float]:
    """Return the seconds per byte to and from one remote miner, if `miners` of them share the validator's link."""
    down, up, from_validator, to_validator = (
        8e-6 / (mbits or math.inf) for mbits in (links.down, links.up, links.validator_up, links.validator_down)
    )
    sending = from_validator + down if links.mirror else max(down, miners * from_validator)
    return sending, max(up, miners * to_validator)


def gap(run: Run, machine: Machine, update_bytes: int, answer_bytes: int) -> float:
    """Return the seconds from the end of a miner's computing until it has the next weights.

    `run`: has the validator's pause.
    `machine`: has the link.
    `update_bytes`: of the download; the machine's `extra_down` bytes are added even to 0.
    `answer_bytes`: of the upload; 0 leaves the upload out.
    """
    sending = (answer_bytes + machine.extra_up) * machine.up if answer_bytes else 0.0
    receiving = (update_bytes + machine.extra_down) * machine.down  # an upload too has to wait for the order
    return sending + run.pause + machine.latency + receiving


def estimates(run: Run, machines: Sequence[Machine], *, duplex: bool = True) -> Iterator[Estimate]:
    """Yield the estimate of a `run` on these `machines` with gradients, and then one for each form of streaming.

    `duplex`: whether they can upload and download at once.
    """
    longest = max(gap(run, each, run.weights_bytes, run.gradient_bytes) for each in machines)
    one_sequence = upper_quartile([min(run.seq_len, run.batch) / each.speed for each in machines])
    period = max(run.batch / sum(each.speed for each in machines), one_sequence) + longest
    yield Estimate(run.tokens / run.batch * period, period)
    for is_duplex, answer_bits, update_bits in product([False, True] if duplex else [False], BITS, BITS):
        usual = streaming_estimate(run, machines, Exchange(FRAGMENTS, answer_bits, update_bits, is_duplex))
        frequent = Exchange(_FEW_FRAGMENTS, answer_bits, update_bits, is_duplex)
        # Larger fragments of a whole model would cost its machines more time and memory than they gain.
        is_free = run.has_adapters and min_period(run, machines, frequent) <= usual.period
        yield streaming_estimate(run, machines, frequent) if is_free else usual


def speculation_estimate(run: Run, machines: Collection[Machine], overheads: Overheads, most: float) -> Estimate:
    """Return the duration of a `run` whose `machines` begin each gradient while the validator checks the last one.

    `overheads`: the validator's seconds in each round.
    `most`: the largest multiple of the run's batch size that may be used to hide them.
    """
    speed = sum(each.speed for each in machines)
    batch = fastest_batch(run.batch, speed, overheads, most)
    period = max(batch / speed + overheads.pause, overheads.cycle)
    return Estimate(run.tokens / batch * period, period, token_factor=token_factor(batch / run.batch))


def min_period(run: Run, machines: Collection[Machine], exchange: Exchange) -> float:
    """Return the seconds of the shortest streaming round: each miner computes a sequence, and none waits for its link.

    The transfers get a margin of a tenth.
    """
    update_bytes, answer_bytes = exchange.bytes(run.parameters)
    transfers = [(update_bytes, 0), (0, answer_bytes)] if exchange.duplex else [(update_bytes, answer_bytes)]
    one_sequence = run.seq_len / min(each.speed for each in machines)
    return max(one_sequence, _MARGIN * max(gap(run, each, down, up) for each in machines for down, up in transfers))


def streaming_estimate(run: Run, machines: Sequence[Machine], exchange: Exchange) -> Estimate:
    """Return the duration and the token factor of a `run` in which these `machines` stream by `exchange`."""
    update_bytes, answer_bytes = exchange.bytes(run.parameters)
    longest_gap = max(gap(run, each, update_bytes, answer_bytes) for each in machines)
    speeds = [each.speed for each in machines]
    shortest = min_period(run, machines, exchange)
    period = max(shortest, _min_step(speeds, run.batch) / sum(speeds))
    steps = local_steps([speed * period for speed in speeds], run.batch)

    # Slow miners lengthen a step, but the others' larger batches make up for that. So the lag is that of equal miners.
    lag = exchange.lag(max(shortest, _min_step([1] * len(speeds), run.batch) / sum(speeds)))
    if longest_gap > period:  # the update arrives during a step of the next round, and counts from the step after that
        step = period / steps
        lag += step * math.ceil((longest_gap - period) / step)
    factor = streaming_factor(run, speeds, exchange, lag, period)
    return Estimate(run.tokens / sum(speeds), period, exchange, factor, steps)


def streaming_factor(run: Run, speeds: Sequence[float], exchange: Exchange, lag: float, period: float) -> float:
    """Return the tokens that streaming miners need for some loss, divided by those that one machine needs.

    `speeds`: their tokens a second.
    `lag`: the mean seconds after which their steps reach each other.
    `period`: the seconds of a round.
    """
    seconds = run.tokens / sum(speeds)
    constant = _TUNING_DRIFT if run.is_pretrained else _DRIFT
    drift = constant * (math.sqrt(equal_miners(speeds)) - 1) * math.pow(lag / seconds, _LAG_POWER)
    bits = _ANSWER_BITS[exchange.answer_bits] * _UPDATE_BITS[exchange.update_bits]
    batch = max(_min_step([1] * len(speeds), run.batch), period * sum(speeds) / _MAX_STEPS)
    return (1 + drift * bits) * token_factor(batch / run.batch)


def length_for_same_loss(token_factor: float) -> float:
    """Return by what factor a streaming run must be lengthened to end at the loss of one machine.

    `token_factor`: how many of its tokens teach as much as one token on one machine, at its present length. The result
    is smaller, because a longer run wastes a smaller share of its tokens.

    >>> round(length_for_same_loss(1.5), 2)
    1.4
    """
    length = token_factor
    for _ in range(_PASSES):
        length = (length + 1 + (token_factor - 1) / math.pow(length, _LAG_POWER)) / 2
    return length


def patience(run: Run, machines: Collection[Machine], exchange: Exchange, period: float) -> float:
    """Return the seconds after its order for which a miner can wait for the update, and still upload in time."""
    _, answer_bytes = exchange.bytes(run.parameters)
    return max(0.0, period / _MARGIN - max(gap(run, each, 0, answer_bytes) for each in machines))


def local_steps(orders: Sequence[float], batch: float) -> int:
    """Return the number of inner optimizer steps, 1 to 20, that every miner takes in a streaming round.

    One step of all miners together covers about one machine's batch, or more if there are over five miners.
    `orders`: the size of each miner's order, in tokens or in sequences.
    `batch`: the batch size of one machine, in the same unit.

    >>> local_steps([1024] * 4, batch=1024), local_steps([256] * 16, batch=1024)
    (4, 1)
    """
    if not orders:
        return 1
    return min(max(1, int(_MARGIN * sum(orders) / _min_step(orders, batch))), _MAX_STEPS)


def _min_step(orders: Sequence[float], batch: float) -> float:
    """Return the minimum batch size of one inner step, summed over all miners, in the unit of `batch`.

    Miners divide it in proportion to their `orders`. It is one machine's `batch`, or as much more as gives the median
    miner a fifth of that. The median counts as at least half of the mean, so slow miners cost the others no steps.
    """
    parts = min(sum(orders) / median(orders), 2 * len(orders))
    return batch * max(1.0, parts / _MAX_PARTS)


# --- Gradients or streaming? The forecast for a group's speeds and links decides, and nothing else.

WORTH = 0.95  # the algorithm or the group changes only if the run then takes at most this share of the time


@dataclass(frozen=True)
class Candidate:
    """A miner that could get an order."""

    machine: Machine
    is_local: bool = False  # whether it is on the validator's machine
    is_host: bool = False  # whether it is also the operator's own
    joining: float = 0.0  # Its download of the weights takes so many seconds; 0 means that it needs none.
    duplex: bool = True  # whether it can answer before it has the update
    sharers: int = 1  # miners that shared the validator's uplink when its link was measured
    has_answered: bool = True  # if not, its speed and its upload are guesses


@dataclass(frozen=True)
class Forecaster:
    """Estimates how soon groups of the `candidates` would reach a loss.

    Estimates cover the whole run. `left`, the tokens that remain, only decides how much a newcomer can still add.
    """

    run: Run
    candidates: Mapping[Hotkey, Candidate]
    left: int
    streaming: str = "planned"  # as `--round.streaming`; if planned, only groups with a remote miner stream
    present: Exchange | None = None  # of the last round; None: gradients
    alone: float = 0.0  # the host's tokens a second in direct rounds; 0 if the run has none

    def estimate(self, group: Collection[Hotkey]) -> Estimate:
        """Return the duration and the token factor of the run for `group`, by the algorithm that suits it best.

        The present algorithm is kept unless another saves a twentieth of the time.
        """
        members = [self.candidates[hotkey] for hotkey in group]
        if self.alone and all(each.is_host for each in members):
            return Estimate(self.run.tokens / self.alone, self.run.batch / self.alone)
        machines = [*self.machines(group).values()]
        if working := sum(each.machine.speed for each in members if not each.joining):
            # a newcomer counts for the time in which it has the weights
            remaining = self.left / working
            shares = [remaining / (remaining + each.joining) for each in members]
            machines = [replace(each, speed=each.speed * share) for each, share in zip(machines, shares, strict=True)]
        gradients, *streams = estimates(self.run, machines, duplex=all(each.duplex for each in members))
        options = [gradients, *streams]
        if self.streaming == "on":
            options = streams
        elif self.streaming == "off" or all(each.is_local for each in members):
            options = [gradients]
        return min(options, key=lambda each: each.cost * (WORTH if self._is_present(each.exchange) else 1.0))

    def _is_present(self, exchange: Exchange | None) -> bool:
        return exchange.is_like(self.present) if exchange else self.present is None

    def machines(self, group: Collection[Hotkey]) -> dict[Hotkey, Machine]:
        """Return the speed and link that each miner in `group` would have if only they shared the validator's uplink.

        Fewer miners make a download faster than it was measured, but only up to the rate of the miner's own upload.
        """
        remote = sum(not self.candidates[hotkey].is_local for hotkey in group)
        found = {}
        for hotkey in group:
            candidate = self.candidates[hotkey]
            machine = candidate.machine
            down = max(machine.down * remote / candidate.sharers, machine.up)
            found[hotkey] = replace(machine, down=down) if down < machine.down else machine
        return found

    def changing(self, changed: Mapping[Hotkey, Machine]) -> "Forecaster":
        """Return a copy that assumes the `changed` speeds and links for some miners."""
        others = {hotkey: replace(self.candidates[hotkey], machine=machine) for hotkey, machine in changed.items()}
        return replace(self, candidates={**self.candidates, **others})

    def without(self, gone: Collection[Hotkey]) -> "Forecaster":
        """Return a copy that lacks some candidates."""
        return replace(self, candidates={key: each for key, each in self.candidates.items() if key not in gone})


# --- Which miners help a run, and why do the others not? The forecast says so.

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


# --- What has a group gained against one machine?
# Its throughput is measured, in verified tokens a second. The factor of further tokens that it needs for the same loss
# is not: the forecast's law gives it for the measured speeds and rounds.

_WARM_UP = 8  # rounds in which orders grow and newcomers are on probation; they are not measured
_MEMORY = 48  # rounds; each counts less than the next by one part in so many
# At a constant learning rate, a group's need for further tokens does not shrink as the run goes on. It stays about that
# of a run of so many rounds (studies/streaming.md).
_OPEN_ROUNDS = 400
_LOST_ROUNDS = 2.5  # that bad luck may cost a measurement, about one check of all miners


@dataclass
class _Stretch:
    """Successive rounds with the same miners and the same algorithm. The sums are weighted."""

    miners: tuple[Hotkey, ...] = ()  # sorted
    exchange: Exchange | None = None  # of its last round; None: gradients
    age: int = 0  # rounds, with those of the warm-up
    rounds: float = 0.0  # the measured ones
    seconds: float = 0.0
    tokens: dict[Hotkey, float] = field(default_factory=dict)  # of each miner in their steps
    tokens_alone: float = 0.0  # that one machine would have trained meanwhile

    def add(self, record: RoundRecord, seconds: float, alone: float) -> None:
        """Count a round of `seconds`; after the warm-up also its tokens, beside one machine of `alone` a second."""
        self.age += 1
        if self.age <= _WARM_UP:
            return
        kept = 1 - 1 / _MEMORY
        self.rounds = kept * self.rounds + 1
        self.seconds = kept * self.seconds + seconds
        self.tokens_alone = kept * self.tokens_alone + alone * seconds
        for miner in record.miners:
            used = miner.tokens if miner.admitted and record.applied else 0
            self.tokens[miner.hotkey] = kept * self.tokens.get(miner.hotkey, 0.0) + used


@dataclass
class GainMeter:
    """Compares the present group with the host alone, or else with its fastest miner. It follows from the records."""

    present: _Stretch = field(default_factory=_Stretch)
    host: Hotkey | None = None  # the miner of the direct rounds
    directs: tuple[float, ...] = ()  # its tokens a second in the last of them
    recent: tuple[float, ...] = ()  # the same in its last rounds of any kind
    alone: float = 0.0  # those that it would have now; 0 in a run without direct rounds

    @property
    def direct(self) -> float:
        """The host's tokens a second in the best of its last direct rounds; 0 if it has had none."""
        return max(self.directs, default=0.0)

    def add(self, record: RoundRecord, workload: Workload, *, has_newcomers: bool) -> None:
        """Count a round that the `workload` has noted. One that `has_newcomers` is distorted by their downloads."""
        if record.is_direct:
            self.host = record.miners[0].hotkey
            self.directs = remembered(self.directs, record.tokens / max(workload.seconds, 1e-9))
        if self.host and (now := _speed(workload, self.host)):
            self.recent = (*self.recent, now)[-FRAGMENTS:]
            # Checks slow the host's miner, but in its best rounds by less than half. So more is due to other programs.
            self.alone = self.direct if record.is_direct else min(max(self.direct, now), GROWTH * max(self.recent))

        stream = record.plan.streaming if record.plan else None
        if record.is_direct:
            self.present = _Stretch()
        elif not (has_newcomers or (stream and stream.is_closing)):
            miners = tuple(sorted(miner.hotkey for miner in record.miners))
            if miners != self.present.miners or bool(stream) != bool(self.present.exchange):
                self.present = _Stretch(miners)
            self.present.exchange = Exchange.of(stream) if stream else None
            fastest = max(_speed(workload, hotkey) for hotkey in miners)
            self.present.add(record, workload.seconds, self.alone or fastest)

    def gain(self, run: Run, verified: Mapping[Hotkey, float], *, has_length: bool = True) -> Gain | None:
        """Return the group's throughput and token factor; None for one miner, and until six rounds are measured.

        `run`: the sizes of the run.
        `verified`: the share of each miner's work that the audits confirm, by default all; only that share counts.
        `has_length`: if false, the factor is for a stop at any time, and not for the end of `run`.
        """
        stretch = self.present
        if len(stretch.miners) <= 1 or stretch.age < _WARM_UP + FRAGMENTS or not stretch.tokens_alone:
            return None
        tokens = [count * verified.get(hotkey, 1.0) for hotkey, count in stretch.tokens.items()]
        if not any(tokens):
            return Gain(throughput=0.0)
        if stretch.exchange:
            speeds = [count / stretch.seconds for count in tokens]
            period = stretch.seconds / stretch.rounds
            if not has_length:
                run = replace(run, tokens=min(run.tokens, round(_OPEN_ROUNDS * period * sum(speeds))))
            factor = streaming_factor(run, speeds, stretch.exchange, stretch.exchange.lag(period), period)
        else:
            factor = token_factor(max(1.0, sum(stretch.tokens.values()) / stretch.rounds / run.batch))
        return Gain(throughput=round(sum(tokens) / stretch.tokens_alone, 3), token_factor=round(factor, 3))

    def is_loss(self, gain: Gain) -> bool:
        """Whether a `gain` shows that the host alone would be faster, even if the rounds had bad luck with checks.

        That takes two passes over the fragments, in which a host that has become slower shows it.
        """
        stretch = self.present
        if not self.alone or stretch.age < _WARM_UP + 2 * FRAGMENTS:
            return False
        present = min([self.alone, *(GROWTH * speed for speed in self.recent[-1:])])  # the verdict is final
        slowing = max(1.0, stretch.tokens_alone / stretch.seconds / present)
        return gain.speedup * slowing * (1 + _LOST_ROUNDS / stretch.rounds) < 1


def _speed(workload: Workload, hotkey: Hotkey) -> float:
    pace = workload.speed(hotkey).pace
    return 1 / pace if pace else 0.0
