"""By how much the leader's weights may differ from those that a follower computes, tensor by tensor.

Sums round differently on other hardware or with other threads, and three things amplify that. Adam divides by the size
of a gradient, so a value that nearly cancels may step the other way. Muon multiplies small singular values by up to
485, and with them the rounding errors of bf16. And a codec turns the smallest difference at a tie into a whole level.

Letters: w are the follower's exact weights; a is what miners would decode of them, b what they decode of the leader's.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from fedgpt2.model.state import FlatState
from fedgpt2.optim.flat import divide

__all__ = ["Allowance", "Excess", "added", "allowance_of", "distances", "encoded_distances", "worst"]

Allowance = Mapping[str, float]
"""For each tensor of the model, the Euclidean distance that rounding explains."""

_STEP = 0.01  # share of a step; whitening needs the most of it
_ULP = 2.0**-22  # share of the weights: two units in the last place
# Distance between a matrix that was orthogonalised in bf16 and in fp32: the amplified rounding of the input, whose norm
# is 1 at any size, and a share of the result, whose norm is the root of its rank.
_BF16_NOISE, _BF16_SHARE = 1.5, 0.05
_MUON_RMS = 0.2  # see `optim.optimizers.Muon`
_LEVELS = 4.0  # times the largest error of the codec; a scale that rounds the other way changes a whole block


class Excess(NamedTuple):
    """The tensor that is farthest off, as a multiple of its allowance."""

    name: str
    distance: float
    allowed: float

    @property
    def ratio(self) -> float:
        """Above 1 if rounding does not explain the distance; infinite if that is NaN."""
        if not self.distance > 0.0:
            return math.inf if math.isnan(self.distance) else 0.0
        return self.distance / self.allowed if self.allowed > 0.0 else math.inf

    def __str__(self) -> str:
        return f"{self.name} is off by {self.distance:.3g}, and rounding explains {self.allowed:.3g}"


def allowance_of(before: FlatState, after: FlatState, bf16_rate: float = 0.0) -> Allowance:
    """Return the allowance for one step. `bf16_rate`: its learning rate if Muon computed in bf16, else 0."""
    matrices = {name for group in divide(before.schema) if group.role == "matrix" for name, _ in group.members}
    allowed = {}
    for name, weights in before.views.items():
        step = after.views[name] - weights
        allowed[name] = _STEP * _norm(step) + _norm(step, math.inf) + _ULP * _norm(weights)
        if name in matrices:
            short, long = sorted(weights.shape)
            allowed[name] += bf16_rate * _MUON_RMS * math.sqrt(long) * (_BF16_NOISE + _BF16_SHARE * math.sqrt(short))
    return allowed


def added(earlier: Allowance, step: Allowance) -> Allowance:
    """Return the allowance after one more step; the rounding errors of two steps are independent."""
    return {name: math.hypot(earlier.get(name, 0.0), allowed) for name, allowed in step.items()}


def distances(ours: FlatState, theirs: FlatState) -> Mapping[str, float]:
    """Return the distance of each tensor."""
    return {name: _norm(values - theirs.views[name]) for name, values in ours.views.items()}


def encoded_distances(exact: FlatState, ours: FlatState, theirs: FlatState) -> Mapping[str, float]:
    """Estimate how far the leader's exact weights are from w (`exact`), given a (`ours`) and b (`theirs`).

    A codec chooses nearly the closest values that it can send. So the leader's weights are closer to b than to a, and
    at least (|w - b|² - |w - a|²) / (2 |a - b|) away from w. Twice that is returned, which is |w - b| without a codec.
    """
    found, largest = {}, 0.0
    for name, values in exact.views.items():
        error, apart = values - ours.views[name], ours.views[name] - theirs.views[name]
        length, largest = _norm(apart), max(largest, _norm(error, math.inf))
        found[name] = length + 2 * float(error.mul_(apart).sum()) / length if length else 0.0
    return {name: distance - _LEVELS * largest for name, distance in found.items()}


def worst(found: Mapping[str, float], allowed: Allowance) -> Excess:
    """Return the tensor whose distance is largest beside its allowance."""
    each = (Excess(name, distance, allowed.get(name, 0.0)) for name, distance in found.items())
    return max(each, key=lambda excess: excess.ratio)


def _norm(values: Tensor, order: float = 2.0) -> float:
    rows = torch.linalg.vector_norm(values, order, dim=-1)  # by rows, because a long sum in fp32 loses digits
    return float(torch.linalg.vector_norm(rows, order))
