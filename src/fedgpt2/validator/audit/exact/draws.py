"""Draw the local steps that are checked exactly."""

from bisect import bisect_right
from collections.abc import Iterable, Mapping

import numpy as np

from fedgpt2.protocol.pay import Draw
from fedgpt2.types import Hotkey
from fedgpt2.validator.admitted import AdmittedGradient
from fedgpt2.validator.ranking.verified.credit import covered_chance

__all__ = ["draw_steps"]


def draw_steps(admitted: Iterable[AdmittedGradient], collateral: Mapping[Hotkey, float], seed: int) -> tuple[Draw, ...]:
    """Draw for each contribution with a log of steps whether it is checked, and if so the step of a random sequence.

    `collateral`: what each miner can lose beside its order; see `covered_chance`.
    `seed`: the round's secret.
    """
    rng = np.random.default_rng(seed)
    draws = []
    for each in sorted(admitted, key=lambda each: each.hotkey):
        # Each has its own luck. Open checks hold credit back, and a payout must not be left to the few without one.
        luck, place = rng.random(2)
        if each.steps and luck < covered_chance(each.issued.tokens, collateral.get(each.hotkey, 0.0)):
            ends = [step.end for step in each.steps.steps]
            index = bisect_right(ends, place * ends[-1])
            draws.append(Draw(each.hotkey, index, each.steps.steps[index].state))
    return tuple(draws)
