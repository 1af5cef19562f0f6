"""By how much the leader's weights may differ from those that a follower computes, tensor by tensor.

Sums round differently on other hardware or with other threads, and three things amplify that. Adam divides by the
size of a gradient, so a value that nearly cancels may step the other way. Muon multiplies small singular values by up
to 485, and with them the rounding errors of bf16. And a codec turns the smallest difference at a tie into a whole
level.

Letters: w are the follower's exact weights; a is what miners would decode of them, b what they decode of the
leader's.
"""

import math
from collections.abc import Mapping
from typing import NamedTuple

import torch
from torch import Tensor

from fedgpt2.config import Optimizer
from fedgpt2.config.defaults import MUONS
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model_spec import ModelSpec
from fedgpt2.network.link.blobs import Blob
from fedgpt2.training import codec
from fedgpt2.validator.followers.blob_folder import codec_of

Allowance = Mapping[str, float]
"""For each tensor of the model, the Euclidean distance that rounding explains."""

_STEP, _AMPLIFIED_STEP = 0.002, 0.01  # shares of a step: usually, and where matrix products amplify the rounding
# Shares of the largest step of one value, for a gradient that cancels: with Adam's usual epsilon, and without it.
_SINGLE, _FLIPPED, _EPS = 0.25, 2.5, 1e-8
_ULP = 2.0**-22  # share of the weights: two units in the last place
# Distance between a matrix that was orthogonalised in bf16 and in fp32: the amplified rounding of the input, whose norm
# is 1 at any size, and a share of the result, whose norm is the root of its rank.
_BF16_NOISE, _BF16_SHARE = 1.5, 0.03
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


def allowance_of(
    before: FlatState, after: FlatState, spec: ModelSpec, optimizer: Optimizer, bf16_rate: float = 0.0
) -> Allowance:
    """Return the allowance for one step of `optimizer`. `bf16_rate`: its learning rate if it computed in bf16."""
    matrices = spec.names("matrix") if optimizer.name in MUONS else ()
    whitened = spec.names("embedding", "head") if optimizer.name == "muon_whitened" else ()
    amplified = {*matrices, *whitened}
    unknown = ":" in optimizer.name
    single = _FLIPPED if unknown or optimizer.eps < _EPS else _SINGLE
    allowed = {}
    for name, weights in before.views.items():
        step = after.views[name] - weights
        share = _AMPLIFIED_STEP if name in amplified or unknown else _STEP
        allowed[name] = share * _norm(step) + single * _norm(step, math.inf) + _ULP * _norm(weights)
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


def sent_distances(
    exact: FlatState, held: FlatState, sent: Blob, theirs: FlatState, scratch: FlatState
) -> Mapping[str, float]:
    """Estimate how far the leader's exact weights are from w (`exact`), of which it has only `sent` an encoding.

    `held`, `theirs`: the weights that miners have before and after they get it. `scratch` is overwritten.
    """
    which, values = codec_of(sent.ref), scratch.copy_(exact).flat
    if sent.ref.base is not None:
        values.sub_(held.flat)
    codec.round_trip(which, exact.schema, values)
    if sent.ref.base is not None:
        values.add_(held.flat)
    return _beyond_ties(exact, scratch, theirs)


def _beyond_ties(exact: FlatState, ours: FlatState, theirs: FlatState) -> Mapping[str, float]:
    """Estimate that distance from w (`exact`), a (`ours`) and b (`theirs`).

    The codec sends nearly the closest values that it can. So the leader's weights are closer to b than to a, and at
    least (|w - b|² - |w - a|²) / (2 |a - b|) away from w. Twice that is returned, which is |w - b| without a codec.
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
