"""Choose the batch size with which miners on the validator's machine reach a loss soonest.

A larger batch has fewer pauses for the same tokens, but needs more tokens for the same loss: in proportion to
1 + batch / noise scale (McCandlish et al., "An Empirical Model of Large-Batch Training", 2018,
https://arxiv.org/abs/1812.06162).

On the scale model, twice and four times the default batch needed 1.19 and 1.62 times the tokens, where this law gives
1.2 and 1.6 (studies/results/batch.jsonl: one seed, untuned rates, about 3 % of noise). That it also holds for larger
models, relative to their scheduled batch, is an assumption.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median_low

__all__ = ["Overheads", "fastest_batch", "token_factor"]

_NOISE_SCALE = 4.0  # in scheduled batches


@dataclass(frozen=True)
class Overheads:
    """The validator's seconds in a round with speculation, which lasts max(computing + `pause`, `cycle`)."""

    pause: float  # from the last gradient to the candidate weights; the miners wait for this
    cycle: float  # from the last gradient until its round is checked, audited and committed

    @classmethod
    def usual(cls, rounds: Sequence["Overheads"]) -> "Overheads":
        """Return the overheads to plan with: the median `pause` and the upper quartile of `cycle` in earlier `rounds`.

        The cycle varies with the audits, and waiting for the validator costs about four times as much as computing for
        longer than it needs.
        """
        cycles = sorted(each.cycle for each in rounds)
        return cls(median_low(each.pause for each in rounds), cycles[3 * (len(cycles) - 1) // 4])


def token_factor(multiple: float) -> float:
    """Return the tokens needed for a loss with this `multiple` of the scheduled batch, relative to the schedule's."""
    return (_NOISE_SCALE + multiple) / (_NOISE_SCALE + 1)


def fastest_batch(scheduled: int, speed: float, overheads: Overheads, most: float) -> int:
    """Return the batch size, in tokens, that minimises the time until a given loss.

    `scheduled`: the batch size of the schedule, which is the minimum.
    `speed`: the tokens a second of all miners together.
    `overheads`: the validator's seconds in each round.
    `most`: the maximum, as a multiple of `scheduled`.
    """
    # the minimum of token_factor(batch / scheduled) * (1 / speed + pause / batch)
    balanced = math.sqrt(_NOISE_SCALE * scheduled * speed * overheads.pause)
    # tokens that fit into the validator's cycle cost no time
    free = speed * (overheads.cycle - overheads.pause)
    return int(min(most * scheduled, max(scheduled, balanced, free)))
