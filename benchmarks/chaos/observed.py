"""What is observed of a run from outside, besides the records of its rounds."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from benchmarks.chaos.faults import PlannedFault


@dataclass(frozen=True)
class Period:
    """Rounds `first` to `last`, and for how many seconds a validator led meanwhile."""

    first: int
    last: int
    seconds: float
    whole: float = 0.0  # seconds, including those in which no validator led
    alive: float = 0.0  # seconds with a leader, each times the share of the miners that ran and could be reached
    interrupted: bool = False  # whether the leader was down or replaced at some moment

    def __contains__(self, number: int) -> bool:
        return self.first <= number <= self.last


@dataclass(frozen=True)
class Fault:
    """A fault that has happened, and the rounds that it may have affected."""

    planned: PlannedFault
    rounds: Period


@dataclass(frozen=True)
class Observed:
    """What was observed during a run, besides its records."""

    disturbed: Sequence[Period]  # the time with faults, cut at each commit that was seen
    last: Period  # without faults again; every miner had an order
    faults: Sequence[Fault]
    late: Sequence[str]  # rounds that took too long
    crashes: Sequence[str]  # programs that ended though no fault had hit their machine
    restarts: Sequence[float]  # CPU seconds of each
    takeovers: int | None = None  # None: there was no follower
    streams: bool = False  # then every miner computes all the time, so none can stand in for one that is down
    planned_seconds: float = math.inf  # of the time with faults, which the last recovery may overrun
    quorum: int | None = None  # contributions that a round without faults admits; None: those of all miners
