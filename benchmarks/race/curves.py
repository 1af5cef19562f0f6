"""Find the time at which a run reached a loss, from as few scored points as possible."""

from collections.abc import Sequence
from typing import NamedTuple

POINTS = 20  # about so many weights of a run are kept


class Point(NamedTuple):
    """Weights that a contestant could have had, so many seconds after the start of its command."""

    seconds: float
    tokens: int
    loss: float | None = None  # on the test text; None until it is scored


def time_to(curve: Sequence[Point], goal: float) -> float | None:
    """Interpolate the seconds at which the scored points first reach the loss `goal`; None if they never do."""
    above: tuple[float, float] | None = None
    for seconds, _, loss in curve:
        if loss is None:
            continue
        if loss > goal:
            above = (seconds, loss)
        elif above is None:
            return seconds
        else:
            earlier, higher = above
            return seconds - (seconds - earlier) * (goal - loss) / (higher - loss)
    return None


def next_to_score(curve: Sequence[Point], goal: float, tokens: int) -> int | None:
    """Return the index of the point to score next; None once two neighbours enclose `goal`, or the last one misses it.

    The search takes the loss to fall with time. It walks from the first point with as many `tokens` as the goal took.
    """
    last = len(curve) - 1
    if (last_loss := curve[last].loss) is None:
        return last
    if last_loss > goal:
        return None
    index = next((index for index, point in enumerate(curve) if point.tokens >= tokens), last)
    while (loss := curve[index].loss) is not None:
        if loss > goal:
            index += 1
        elif index == 0 or ((earlier := curve[index - 1].loss) is not None and earlier > goal):
            return None
        else:
            index -= 1
    return index
