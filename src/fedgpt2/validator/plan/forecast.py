"""How long would a run take on given machines, with either algorithm, and how much would its tokens then teach?

With gradients, a token teaches as much as on one machine, but the miners wait after each batch for the gap: their
upload, the validator's pause, their download. With streaming local steps they never wait, but need more tokens:

    drift = c (sqrt(n) - 1) (lag / length of the run)^0.7, times the cost of few bits
    token factor = 1 + drift, times the cost of a larger batch than one machine's (`schedule.token_factor`)

n is the number of equal miners that the group amounts to. The lag is the mean time until the other miners have a local
step: half a pass over the fragments, and then the gap. Neither depends on the model's size. The constants are fitted to
the scale model (studies/streaming.md).

This forecast alone decides whether a group sends gradients or streams (`Forecaster`).
"""

import math
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import product
from statistics import median

from msgspec import UNSET

from fedgpt2.config import Emulation
from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.protocol.streaming import BITS, FRAGMENTS, Fragment
from fedgpt2.training.optim.streaming_hyperparameters import equal_miners
from fedgpt2.types import Hotkey
from fedgpt2.validator.plan.schedule import token_factor
from fedgpt2.validator.plan.workload import upper_quartile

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

WORTH = 0.95  # the algorithm or the group changes only if the run then takes at most this share of the time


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
