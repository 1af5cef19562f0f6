"""Correct times for changes in the computer's speed during a heat, which the tokens of `train` alone show.

A group arrives in about half of the heat. If the computer is slower in the other half, only `train` alone pays for it.
"""

from collections.abc import Sequence
from typing import NamedTuple


class Stretch(NamedTuple):
    """A part of a run, and the tokens a second that it computed then."""

    start: float
    end: float
    speed: float


def corrected(seconds: float, stretches: Sequence[Stretch]) -> float:
    """Return when a computer that kept the mean speed of the `stretches` would have got as far as ours in `seconds`."""
    if not stretches:
        return seconds
    mean = sum((end - start) * speed for start, end, speed in stretches)
    mean /= sum(end - start for start, end, _ in stretches)
    return seconds + sum(max(0, min(seconds, end) - start) * (speed / mean - 1) for start, end, speed in stretches)
