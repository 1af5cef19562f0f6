"""The host's part in sharing noise: choose the grid of the answers, add them up, and check their sum.

The guarantee rests on nothing here. Letters: b values in the second factors.
"""

import math
from collections.abc import Iterable

import torch
from jaxtyping import Float32, Float64
from torch import Tensor

from fedgpt2.protocol.sites import LEAST_LEVELS, Schedule, Terms
from fedgpt2.training.privacy.accounting import STEP_SHARE, cost_of
from fedgpt2.training.privacy.noise import grid, standard_deviation

_HALF = 2**15  # of the range of a sum
_MOST_LEVELS = 64  # beyond which rounding adds nothing that matters
_DEVIATIONS = 8  # by which noise does not exceed its mean
_LARGEST_VALUE = 0.25  # of a gradient with the norm 1, in the mean over all units; real ones are far smaller
_UNCOUNTED = 30  # units that a site's step may have beyond twice the declared mean


def levels_for(schedule: Schedule, terms: Terms) -> int:
    """Return the most `Schedule.levels` with which no sum wraps round, as far as the least allow."""
    pushed = _LARGEST_VALUE * _most_units(schedule, terms) / _own_deviation(schedule, terms)
    steps = enumerate(schedule.fresh, 1)
    reach = max(_DEVIATIONS * _noise(schedule, terms, step) + pushed / fresh for step, fresh in steps)
    return max(LEAST_LEVELS, min(_MOST_LEVELS, int(_HALF / reach)))


def unmasked(answers: Iterable[Float32[Tensor, " b"]]) -> Tensor:
    """Return the sum of masked integers modulo 2^16, from -2^15 on, as int32 [b]."""
    total = sum((each.int() for each in answers), torch.tensor(_HALF, dtype=torch.int32))
    return total % (2 * _HALF) - _HALF


def mean_gradient(total: Tensor, schedule: Schedule, terms: Terms, step: int) -> Float64[Tensor, " b"] | None:
    """Return the mean over the sites of what they would have sent without masks, from the `unmasked` total of a step.

    None if no units and noise give such a total. Masks that do not cancel make it several times as large.
    """
    values = total.double()
    spacing = grid(schedule, step, _own_deviation(schedule, terms))
    noise = schedule.levels * _noise(schedule, terms, step) + math.sqrt(len(terms.members)) / 2
    if values.norm() > noise * (math.sqrt(len(values)) + _DEVIATIONS) + _most_units(schedule, terms) / spacing:
        return None
    return values * (spacing / (schedule.batch * len(terms.members)))


def _own_deviation(schedule: Schedule, terms: Terms) -> float:
    return standard_deviation(schedule, STEP_SHARE * cost_of(terms.epsilon or 0.0), terms.honest)


def _noise(schedule: Schedule, terms: Terms, step: int) -> float:
    """Return the standard deviation of a step's total noise, in those of one site's fresh noise."""
    return math.sqrt(len(terms.members)) * math.hypot(1, schedule.tied[step - 1] / schedule.fresh[step - 1])


def _most_units(schedule: Schedule, terms: Terms) -> float:
    return len(terms.members) * (2 * schedule.batch + _UNCOUNTED)
