"""Decide which runs a miner keeps in memory while it works for another one.

A run that is dropped must send its complete weights again, and the miner's unsent steps are lost. Runs
take turns in a cycle, so dropping the least recently used one would always hit the next. Instead, the same runs stay.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TypeVar

K = TypeVar("K")

_IDLE_SECONDS = 900.0  # a run without an order for so long has probably ended
_OWN_RUNS = 2  # most other runs of the same validator


@dataclass(frozen=True)
class Kept:
    """What a miner keeps of a run."""

    validator: str
    size: int  # in any unit
    used: float  # time of the run's last order, in seconds


def surplus(others: Mapping[K, Kept], validator: str, now: float, budget: float) -> list[K]:
    """Return those of the `others` that must go when `validator` gets a turn; the rest fits into `budget`.

    Small runs and those of other validators stay first, so nobody displaces them with many runs or large models.
    """
    recent = sorted((key for key in others if now - others[key].used < _IDLE_SECONDS), key=lambda key: others[key].used)
    too_many = [key for key in recent if others[key].validator == validator][:-_OWN_RUNS]
    staying = set()
    for key in sorted(recent, key=lambda key: (others[key].size, others[key].validator == validator)):
        if key not in too_many and others[key].size <= budget:
            staying.add(key)
            budget -= others[key].size
    return [key for key in others if key not in staying]
