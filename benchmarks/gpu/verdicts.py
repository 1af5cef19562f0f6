"""Compare our figures in a row with the rivals', and with the targets.

The rivals compile before their steps are timed, so their rates are compared with that of our warm run. A whole job
begins with empty caches, so its time and its losses are compared with those of our cold run.
"""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from benchmarks.gpu.results import COLD, WARM, Result, Speed
from benchmarks.gpu.rows import Row

SAME_LOSS = 0.05  # nats; the programs cut a text at different places, and order their steps differently
_SAME_STEP = 1.25  # the largest ratio of two step sizes whose rates are compared
_TIME_TO_LOSS = 0.5  # of the rival's, in pretraining


class Verdict(NamedTuple):
    """One comparison."""

    holds: bool
    text: str

    def __str__(self) -> str:
        return f"- {'holds' if self.holds else 'MISSED'}: {self.text}"


def verdicts(row: Row, programs: Mapping[str, Result]) -> list[Verdict]:
    """Return all comparisons for which there are figures."""
    if COLD not in programs:
        return []
    ours = programs[COLD]
    rivals = {name: result for name, result in programs.items() if name not in (COLD, WARM)}
    found = [Verdict(False, f"{name} has failed") for name in (COLD, WARM) if programs.get(name, Result()).error]
    found += _speed(row, our_steady_run(programs), programs[our_steady_run(programs)], rivals)
    if row.shape:
        return [*found, *_losses(ours, rivals), *_whole_time(ours, rivals)]
    return [*found, *_time_to_loss(ours, rivals)]


def our_steady_run(programs: Mapping[str, Result]) -> str:
    """Return which of our runs has the rate that is compared: the warm one, unless it has none."""
    return WARM if programs.get(WARM, Result()).speeds else COLD


def best_speed(result: Result, step: int | None) -> Speed | None:
    """Return a program's highest rate with steps of about this size, or of any."""
    alike = [each for each in result.speeds if not step or 1 / _SAME_STEP <= each.step / step <= _SAME_STEP]
    return max(alike, key=lambda speed: speed.tokens_per_second, default=None)


def seconds_to(goal: float, curve: Sequence[tuple[float, float]]) -> float | None:
    """Return when a curve of losses first reaches the `goal`, between two of its points; None if it does not."""
    if curve and curve[0][1] <= goal:
        return curve[0][0]
    for (start, before), (end, after) in pairwise(curve):
        if after <= goal:
            return start + (end - start) * (before - goal) / (before - after)
    return None


def _speed(row: Row, name: str, ours: Result, rivals: Mapping[str, Result]) -> Iterator[Verdict]:
    for our in ours.speeds:
        speeds = {name: best_speed(result, our.step) for name, result in rivals.items()}
        rates = {name: speed.tokens_per_second for name, speed in speeds.items() if speed}
        if rates:
            fastest = max(rates, key=rates.__getitem__)
            ratio = our.tokens_per_second / rates[fastest]
            text = f"{name} has {ratio:.2f} times the tokens a second of {fastest}; the target is {row.target:g}"
            yield Verdict(ratio >= row.target, text)
        elif any(result.speeds for result in rivals.values()):
            yield Verdict(False, f"no rival was timed with steps of about {our.step:,} tokens, as ours were")


def _losses(ours: Result, rivals: Mapping[str, Result]) -> Iterator[Verdict]:
    before = {name: each.loss_before for name, each in rivals.items() if each.loss_before is not None}
    if before and ours.loss_before is not None:
        gaps = {name: abs(loss - ours.loss_before) for name, loss in before.items()}
        furthest = max(gaps, key=gaps.__getitem__)
        text = f"the first loss differs by at most {gaps[furthest]:.3f}, from that of {furthest}"
        yield Verdict(gaps[furthest] <= SAME_LOSS, text)
    if (best := _lowest_loss(_on_same_data(ours, rivals))) and ours.loss_after is not None:
        name, loss = best
        text = f"the last loss is {ours.loss_after:.3f}, and that of {name} {loss:.3f}"
        yield Verdict(ours.loss_after <= loss + SAME_LOSS, text)


def _whole_time(ours: Result, rivals: Mapping[str, Result]) -> Iterator[Verdict]:
    times = {name: each.whole_seconds for name, each in _on_same_data(ours, rivals).items() if each.whole_seconds}
    if times and ours.whole_seconds:
        soonest = min(times, key=times.__getitem__)
        text = f"from empty caches, our command takes {ours.whole_seconds:.0f} s, and {soonest} {times[soonest]:.0f} s"
        yield Verdict(ours.whole_seconds <= times[soonest], text)


def _time_to_loss(ours: Result, rivals: Mapping[str, Result]) -> Iterator[Verdict]:
    if not (best := _lowest_loss(rivals)) or not (their_seconds := rivals[best[0]].whole_seconds):
        return
    name, goal = best
    reached = f"from empty caches, the loss {goal:.3f}, for which {name} needs {their_seconds:.0f} s,"
    if (seconds := seconds_to(goal, ours.curve)) is None:
        yield Verdict(False, f"{reached} is not reached")
    else:
        share = seconds / their_seconds
        text = f"{reached} is reached in {share:.2f} of that time; the target is {_TIME_TO_LOSS}"
        yield Verdict(share <= _TIME_TO_LOSS, text)


def _on_same_data(ours: Result, rivals: Mapping[str, Result]) -> dict[str, Result]:
    return {name: each for name, each in rivals.items() if math.isclose(each.tokens, ours.tokens, rel_tol=0.05)}


def _lowest_loss(rivals: Mapping[str, Result]) -> tuple[str, float] | None:
    losses = [(name, each.loss_after) for name, each in rivals.items() if each.loss_after is not None]
    return min(losses, key=lambda pair: pair[1], default=None)
