"""The faults of links and machines, and the schedule on which they happen.

Each fault is a context manager: it begins before the `yield`, and ends after it. To add one, write it and name it in
`LINK` or `MACHINE`.
"""

import asyncio
import signal
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from itertools import cycle, pairwise
from random import Random

from benchmarks.chaos.federation import VALIDATOR, Member
from benchmarks.chaos.machine import CLOCK, DISK
from benchmarks.chaos.relay import BOTH, DOWN, UP, Direction, Relay

_DELAY = 0.5  # seconds
_RATE = 100_000  # bytes a second in each connection
_WRONG_CLOCK = 60.0  # seconds; the protocol allows 10
_FLUSH_SECONDS = 0.1
_SHORTEST, _LONGEST = 0.1, 0.6  # length of a fault, as a fraction of the time until the next one
_DEATH_AFTER = 0.65  # the same fraction, after which the leader dies
_SOMETIMES = cycle((True, False, False, False))


@contextmanager
def _cut(relay: Relay) -> Iterator[None]:
    relay.cut()
    yield


@contextmanager
def _partition(relay: Relay, directions: Collection[Direction] = BOTH) -> Iterator[None]:
    """Keep all bytes until the fault ends; then they arrive, as TCP sends them again."""
    end = asyncio.Event()

    async def keep(data: bytes) -> bytes:
        await end.wait()
        return data

    with relay.altered(keep, directions):
        yield
    end.set()


async def _delay(data: bytes) -> bytes:
    await asyncio.sleep(_DELAY)
    return data


async def _throttle(data: bytes) -> bytes:
    await asyncio.sleep(len(data) / _RATE)
    return data


async def _flip(data: bytes) -> bytes:
    """Change a bit of some of the parts that pass."""
    if not next(_SOMETIMES):
        return data
    middle = len(data) // 2
    return data[:middle] + bytes([data[middle] ^ 1]) + data[middle + 1 :]


async def _lose(data: bytes) -> bytes:
    """Lose some of the responses, and close their connections."""
    if next(_SOMETIMES):
        raise ConnectionResetError
    return data


@contextmanager
def _kill(member: Member) -> Iterator[None]:
    with member.hold():
        member.signal(signal.SIGKILL)
        yield


@contextmanager
def _stop(member: Member) -> Iterator[None]:
    with member.hold():
        member.signal(signal.SIGSTOP)
        yield
        member.signal(signal.SIGCONT)


@contextmanager
def _wrong_clock(member: Member) -> Iterator[None]:
    with member.hold():
        member.numbers[CLOCK] = _WRONG_CLOCK
        yield
        member.numbers[CLOCK] = 0.0


@contextmanager
def _full_disk(member: Member) -> Iterator[None]:
    """The program may end by itself; if it has not, it is killed, because its limit cannot be told from a full disk."""
    with member.hold():
        member.fill_disk()
        yield
        member.signal(signal.SIGKILL)


@contextmanager
def _slow_disk(member: Member) -> Iterator[None]:
    member.numbers[DISK] = _FLUSH_SECONDS
    yield
    member.numbers[DISK] = 0.0


LINK: Mapping[str, Callable[[Relay], AbstractContextManager[None]]] = {
    "cut connections": _cut,
    "half-open connections": Relay.forgotten,
    "partition": _partition,
    "partition towards the miner": partial(_partition, directions=DOWN),
    "partition towards the validator": partial(_partition, directions=UP),
    "delay": partial(Relay.altered, alter=_delay),
    "slow link": partial(Relay.altered, alter=_throttle),
    "flipped bits": partial(Relay.altered, alter=_flip),
    "lost responses": partial(Relay.altered, alter=_lose, directions=UP),
}
"""Faults of the link between the validator and a miner."""

MACHINE: Mapping[str, Callable[[Member], AbstractContextManager[None]]] = {
    "kill": _kill,
    "stop": _stop,
    "wrong clock": _wrong_clock,
    "full disk": _full_disk,
    "slow disk": _slow_disk,
}
"""Faults of the machine of a miner or of the validator that leads."""

DEATH = "death for good"
"""The leader is killed and its run directory deleted; at the end of the fault, it starts again with nothing."""

OUTAGES = frozenset({"kill", "stop", "full disk", DEATH, *(name for name in LINK if name.startswith("partition"))})
"""The faults during which a machine does not count as alive, because it cannot compute or cannot be reached."""


@contextmanager
def death(member: Member) -> Iterator[None]:
    """The fault `DEATH`."""
    with member.hold():
        member.signal(signal.SIGKILL)
        member.lose_disk()
        yield


@dataclass(frozen=True)
class PlannedFault:
    """When a fault begins, in seconds since the first, how many seconds it lasts, and which program it hits."""

    second: float
    seconds: float
    fault: str
    member: str

    def __str__(self) -> str:
        return f"{self.second:6.0f} s  {self.member}: {self.fault} for {self.seconds:.1f} s"


def schedule(seed: int, members: Sequence[str], seconds: float, interval: float) -> Sequence[PlannedFault]:
    """Return the faults of a run of `seconds`, one every `interval` seconds; a function of its arguments alone.

    `members`: names of the validator and of the miners, in this order. Each fault happens as often as any other. One
    ends before the next begins, but a program that is started again may need longer.
    """
    random, validator, miners = Random(seed), members[0], members[1:]  # noqa: S311  (not a secret)
    planned: list[PlannedFault] = []
    left: list[tuple[str, bool]] = []  # faults that have not happened since all have; whether they hit the validator
    for number in range(int(seconds / interval)):
        if not left:
            left = [*((name, False) for name in (*LINK, *MACHINE)), *((name, True) for name in MACHINE)]
            random.shuffle(left)
        fault, hits_validator = left.pop()
        member = validator if hits_validator else random.choice(miners)
        length = interval * random.uniform(_SHORTEST, _LONGEST)
        planned.append(PlannedFault(number * interval, length, fault, member))
    return planned


def with_deaths(planned: Sequence[PlannedFault], seed: int, interval: float) -> Sequence[PlannedFault]:
    """Add a `DEATH` of the validator for each time that the `planned` faults go through all kinds.

    It happens between two faults of miners, so that there is a follower, and takes no other fault's place.
    """
    random, kinds = Random(seed), len(LINK) + 2 * len(MACHINE)  # noqa: S311  (not a secret)
    deaths = []
    for first in range(0, len(planned), kinds):
        pairs = pairwise(planned[first : first + kinds])
        if gaps := [one.second for one, other in pairs if VALIDATOR not in (one.member, other.member)]:
            second, length = random.choice(gaps) + _DEATH_AFTER * interval, random.uniform(_SHORTEST, _LONGEST)
            deaths.append(PlannedFault(second, length * interval, DEATH, VALIDATOR))
    return sorted([*planned, *deaths], key=lambda fault: fault.second)
