"""Measure the effect of possible attacks on an aggregation rule without computing their gradients.

A candidate is a combination of the honest gradients, their standard deviation and noise. The inner products of these
few vectors are computed once, and those of every candidate follow from them. An aggregation needs no more than that,
unless its rule is coordinatewise. So twenty trials take less time than one real aggregation.
Letters: h honest gradients, f hostile ones, v mixtures (the vectors that `Moments` lists), s sampled
parameters, d parameters.
"""

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.tools.simulate.attacks.gradient_moments import Moments, moments
from fedgpt2.tools.simulate.attacks.noise import DISTINCT
from fedgpt2.validator.aggregation.clusters import clusters, one_vote
from fedgpt2.validator.aggregation.gram import Float64
from fedgpt2.validator.aggregation.interface import byzantine
from fedgpt2.validator.aggregation.pipeline import Pipeline
from fedgpt2.validator.aggregation.rules import CoordinatewiseRule

_SAMPLED = 1 << 16  # a coordinatewise rule is tried on at most this many parameters


@dataclass(frozen=True)
class Probe:
    """Measures how far candidates (possible attacks) move a rule's aggregate from the honest mean."""

    stats: Moments  # the further directions are the hostile miners' noise
    pipeline: Pipeline
    f: int
    sample: Float32[Tensor, "v s"]  # values of the mixtures for the sampled parameters; empty if not needed

    def sent(self, mean: float, std: float) -> Float64:
        """Return the f hostile gradients of a candidate, as coefficients [f, v] of the v mixtures.

        Each gradient is `mean` * (honest mean) + `std` * (honest std) + the noise of one miner.
        """
        length = DISTINCT * self.stats.mixtures.length(self.stats.point(mean, std))
        return np.stack([self.stats.point(mean, std, length * np.eye(self.f)[i]) for i in range(self.f)])

    def damage(self, mean: float, std: float) -> float:
        """Return the distance between the honest mean and the aggregate if hostile miners send `sent(mean, std)`."""
        mixtures = self.stats.mixtures.mixed(
            np.concatenate([np.eye(self.stats.h, self.stats.mixtures.m), self.sent(mean, std)])
        )
        f = byzantine(mixtures.m, 0)
        mixtures = one_vote(mixtures, clusters(mixtures))
        for stage in self.pipeline.stages:
            mixtures = stage(mixtures, f, 0)
        rule = self.pipeline.rule
        if isinstance(rule, CoordinatewiseRule):
            return self._on_sample(rule, mixtures.mixing, f)  # an estimate from the sampled parameters
        weights: Float64 = rule.weights(mixtures, f) @ mixtures.mixing
        return self.stats.mixtures.length(weights - self.stats.point(1.0))

    def _on_sample(self, rule: CoordinatewiseRule, mixing: Float64, f: int) -> float:
        aggregate = rule.reduce(torch.from_numpy(mixing).float() @ self.sample, f)
        distance = float((aggregate - self.sample[: self.stats.h].mean(0)).norm())
        return distance * math.sqrt(self.stats.mean.numel() / self.sample.shape[1])


def probe(
    honest: Float32[Tensor, "h d"], noise: Sequence[Float32[Tensor, " d"]], pipeline: Pipeline, rng: torch.Generator
) -> Probe:
    """Make a probe of the aggregation rule `pipeline`; `noise`: one vector for each hostile miner."""
    stats = moments(honest, noise)
    if not isinstance(pipeline.rule, CoordinatewiseRule):
        return Probe(stats, pipeline, len(noise), torch.empty(0, 0))
    d = honest.shape[1]
    where = torch.arange(d) if d <= _SAMPLED else torch.randint(d, (_SAMPLED,), generator=rng)
    further = [stats.std, *noise]
    rows = [honest[:, where], *((stats.mean[where] + row[where])[None] for row in further)]
    return Probe(stats, pipeline, len(noise), torch.cat(rows))
