"""Estimate how long some machines take for a run in either way of training, and how much its tokens then teach.

With gradients, a token teaches as much as on one machine, but the miners wait after each batch for the gap: their
upload, the validator's pause, their download. With streaming local steps they never wait, but need more tokens:

    token factor = 1 + c (sqrt(n) - 1) (1 + 3 / fragments) / exchanges^0.8, times the cost of few bits

n: the number of equal miners that the group amounts to; exchanges: how often each weight travels within the run's
tokens. Neither depends on the model's size. The constants are fitted to small models (studies/streaming.md).
"""

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from fedgpt2.config import Emulation
from fedgpt2.protocol.round_record import StreamRecord
from fedgpt2.protocol.streaming import Fragment

__all__ = [
    "Estimate",
    "Exchange",
    "Machine",
    "Run",
    "estimates",
    "gap",
    "outer_momentum",
    "shared_link",
    "streaming_estimate",
]

_DRIFT = 12.0  # c
_FRAGMENTS = (4, 6)
_ANSWER_BITS = {1: 1.4, 2: 1.03, 4: 1.0}  # -> factor of the further tokens
_UPDATE_BITS = {2: 1.3, 4: 1.0}
_LEAST_EXCHANGES = 8  # with fewer, much of what the miners learn would never be sent
_MARGIN = 1.1  # a round is this much longer than the gap, so that few updates are late


@dataclass(frozen=True)
class Machine:
    """A miner, as the validator reaches it while it serves all others too."""

    speed: float  # tokens a second
    down: float = 0.0  # seconds per byte to the miner
    up: float = 0.0
    latency: float = 0.0  # seconds of a round's round trips


@dataclass(frozen=True)
class Run:
    """What an estimate depends on besides the machines."""

    parameters: int
    tokens: int
    batch: int  # tokens of a step, of all miners together
    pause: float  # seconds of the validator between two rounds
    weights_bytes: int  # that a miner gets in a round with gradients
    gradient_bytes: int
    largest_order: int  # tokens


@dataclass(frozen=True)
class Exchange:
    """What travels in streaming rounds."""

    fragments: int
    answer_bits: int
    update_bits: int

    @classmethod
    def of(cls, stream: StreamRecord) -> "Exchange":
        """Return that of a round."""
        return cls(stream.fragments, stream.answer_bits, stream.update_bits)

    def __str__(self) -> str:
        bits = f"{self.answer_bits} bit{'s' * (self.answer_bits > 1)} up and {self.update_bits} down"
        return f"local steps that exchange one of {self.fragments} fragments a round, in {bits}"

    def bytes(self, parameters: int) -> tuple[int, int]:
        """Return the most bytes of an update and of an answer."""
        update, answer = (Fragment(0, self.fragments, bits) for bits in (self.update_bits, self.answer_bits))
        return update.data_bytes(parameters), answer.data_bytes(parameters)


@dataclass(frozen=True)
class Estimate:
    """One way to train with some machines."""

    seconds: float  # for the run's tokens
    period: float  # seconds of a round
    exchange: Exchange | None = None  # None: gradients
    token_factor: float = 1.0  # one machine reaches the same loss with the run's tokens divided by this

    @property
    def cost(self) -> float:
        """Proportional to the time until a given loss."""
        return self.seconds * self.token_factor


def shared_link(links: Emulation, miners: int) -> tuple[float, float]:
    """Return the seconds per byte to and from each of so many miners, which share the validator's link."""
    down, up, from_validator, to_validator = (
        8e-6 / (mbits or math.inf) for mbits in (links.down, links.up, links.validator_up, links.validator_down)
    )
    sending = from_validator + down if links.mirror else max(down, miners * from_validator)
    return sending, max(up, miners * to_validator)


def gap(run: Run, machine: Machine, update_bytes: int, answer_bytes: int) -> float:
    """Return the seconds from a miner's answer until it has the next weights."""
    return answer_bytes * machine.up + run.pause + machine.latency + update_bytes * machine.down


def estimates(
    run: Run, machines: Sequence[Machine], *, streaming: bool = True, forced: bool = False
) -> Iterator[Estimate]:
    """Yield the estimate for gradients, then one for each exchange; unless `forced`, if the run is long enough."""
    longest = max(gap(run, each, run.weights_bytes, run.gradient_bytes) for each in machines)
    period = run.batch / sum(each.speed for each in machines) + longest
    yield Estimate(run.tokens / run.batch * period, period)
    for choice in product(_FRAGMENTS, _ANSWER_BITS, _UPDATE_BITS) if streaming else ():
        found = streaming_estimate(run, machines, Exchange(*choice))
        if forced or found.seconds >= _LEAST_EXCHANGES * found.period * choice[0]:
            yield found


def streaming_estimate(run: Run, machines: Sequence[Machine], exchange: Exchange) -> Estimate:
    """Return the estimate for streaming local steps with this `exchange`."""
    longest = max(gap(run, each, *exchange.bytes(run.parameters)) for each in machines)
    period = max(_MARGIN * longest, run.batch / sum(each.speed for each in machines))
    orders = [min(each.speed * period, run.largest_order) for each in machines]
    exchanges = run.tokens / sum(orders) / exchange.fragments
    drift = _DRIFT * (math.sqrt(_equivalent(orders)) - 1) * (1 + 3 / exchange.fragments) / math.pow(exchanges, 0.8)
    factor = 1 + drift * _ANSWER_BITS[exchange.answer_bits] * _UPDATE_BITS[exchange.update_bits]
    return Estimate(run.tokens / sum(orders) * period, period, exchange, factor)


def outer_momentum(orders: Sequence[float]) -> float:
    """Return the momentum of the outer optimizer for orders of these sizes; 0 for one miner.

    The mean of n noisy changes is much shorter than each of them, and the momentum makes up for that.
    """
    return round(1 - math.pow(_equivalent(orders), -2 / 3), 3)


def _equivalent(orders: Sequence[float]) -> float:
    """Return the number of equal miners whose mean is as noisy (Kish's effective sample size)."""
    return max(1.0, sum(orders) ** 2 / sum(each * each for each in orders))
