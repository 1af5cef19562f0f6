"""The one rule for a steady rate, ours and the rivals'. They import it, so it needs only the standard library.

A *stall* is a pause in which a program compiles, loads kernels or captures a graph. No steady rate includes one, and
every whole time includes all. We know only the times of our rounds, and a rival those of its steps. A limit on the time
of one piece would find a stall in a step, and miss it in a round. So the pieces are joined into five stretches, and the
rate is that of the median stretch. What recurs in every stretch, such as reading data, still counts.
"""

from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import NamedTuple

STRETCHES = 5
_LAST_SHARE = 1 / 3  # of a run's tokens


class Piece(NamedTuple):
    """A step of a rival, or a round of ours."""

    tokens: float
    seconds: float


def steady_rate(pieces: Sequence[Piece]) -> float:
    """Return the tokens a second of consecutive pieces: half of the tokens are in stretches that are no slower.

    >>> steady_rate([Piece(100, 1.0), Piece(100, 9.0), Piece(100, 1.0)])
    100.0
    """
    count = min(STRETCHES, len(pieces))
    bounds = [len(pieces) * number // count for number in range(count + 1)]
    stretches = [_joined(pieces[start:end]) for start, end in pairwise(bounds)]
    stretches.sort(key=lambda each: each.tokens / each.seconds, reverse=True)
    sums = list(accumulate(each.tokens for each in stretches))
    median = next(each for each, so_far in zip(stretches, sums, strict=True) if so_far >= sums[-1] / 2)
    return median.tokens / median.seconds


def count_steady(tokens: Sequence[float]) -> int:
    """Return how many pieces at the end of a run give its steady rate, from the `tokens` of each piece.

    They have the last third of its tokens, and there is one for each stretch if the run has so many.
    """
    wanted = _LAST_SHARE * sum(tokens)
    count = next(number for number, so_far in enumerate(accumulate(reversed(tokens)), 1) if so_far >= wanted)
    return min(max(count, STRETCHES), len(tokens))


def _joined(pieces: Sequence[Piece]) -> Piece:
    return Piece(sum(each.tokens for each in pieces), sum(each.seconds for each in pieces))
