"""Aggregation rules by name, and how a round chooses and applies one.

A rule is either the mean weighted by tokens or a `Pipeline`: stages that transform the contributions, then a rule that
combines them. A `WeightingRule` reads the contributions once for the weighted sum; a `CoordinatewiseRule` works on them
block by block. Neither holds an n x d matrix, and contributions may be mapped from files. Only a user's plain function
gets all values at once. The passes run on the device of the aggregate; a contribution is there, or on the host.
Sparse contributions (`aggregation.sparse`) stay sparse under a `WeightingRule`; the other rules get dense blocks.

Letters: n contributions, of which f may be hostile; m vectors formed from them; d parameters.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.aggregation.gram import Float64, Mixtures, gram, norm
from fedgpt2.aggregation.rules import (
    CenteredClipping,
    CoordinatewiseRule,
    GeometricMedian,
    Krum,
    Mean,
    Median,
    MultiKrum,
    PlainFunction,
    TrimmedMean,
    WeightingRule,
    token_weights,
    weighted_mean,
)
from fedgpt2.aggregation.sparse import Row
from fedgpt2.aggregation.stages import ARC, NNM, Bucketing, NormClip, Stage, clusters, one_vote
from fedgpt2.errors import SetupError
from fedgpt2.registry import Registry, plugin_errors

__all__ = [
    "FLAG",
    "RULES",
    "SMALLEST",
    "Aggregate",
    "Pipeline",
    "Terms",
    "TokenMean",
    "byzantine",
    "check_rule",
    "combine",
    "fewest",
    "pipeline",
    "quorum",
    "terms",
]

_VALUES = 1 << 20  # number of values in a block, all rows together
_DEVICE_VALUES = 1 << 25  # the same on other devices than the CPU: many, for fewer kernel launches
_LARGEST_NORM = 1e36  # rows with larger norms are left out: their sums would overflow fp32


@dataclass(frozen=True)
class Aggregate:
    """How an aggregate was formed. A `Pipeline` leaves out contributions with a huge, infinite or NaN norm.

    `weights`: the weight of each contribution in the aggregate, 0 if left out. A coordinatewise rule has no weights;
    for such a rule, these are the weights in the mean of its input vectors. `groups`: indices of near-identical
    contributions, which count as one. `f`: how many of the contributions used may be hostile.
    """

    weights: tuple[float, ...]
    groups: tuple[tuple[int, ...], ...]
    f: int


@dataclass(frozen=True)
class TokenMean:
    """The mean weighted by assigned tokens. It is not robust: a single hostile miner controls the result."""

    def __call__(
        self,
        rows: Sequence[Row],
        norms: Sequence[float] | None,
        f: int,
        out: Float32[Tensor, " d"],
        seed: int = 0,
        tokens: Sequence[int] | None = None,
        left_out: Collection[int] = (),
    ) -> Aggregate:
        """Write the mean of all `rows` into `out`; `tokens`: tokens assigned for each row; None: equal weights."""
        weights = token_weights([1] * len(rows) if tokens is None else tokens)
        weighted_mean(rows, weights, out)
        return Aggregate(tuple(weights), tuple((i,) for i in range(len(rows))), 0)


@dataclass(frozen=True)
class Pipeline:
    """Stages that transform the contributions, then a rule that combines them."""

    stages: tuple[Stage, ...]
    rule: WeightingRule | CoordinatewiseRule

    def __call__(
        self,
        rows: Sequence[Row],
        norms: Sequence[float] | None,
        f: int,
        out: Float32[Tensor, " d"],
        seed: int = 0,
        tokens: Sequence[int] | None = None,
        left_out: Collection[int] = (),
    ) -> Aggregate:
        """Write the aggregate of `rows`, of which `f` may be hostile, into `out`.

        `norms`: Euclidean norms of the rows; None: compute them. `seed`: for stages that draw at random; miners must
        not know it before all contributions are in. `tokens` are ignored.

        A row whose norm is not finite, or above 1e36, is left out and counted as hostile, which lowers f by 1. The rows
        in `left_out` are not used either, but they may be honest. So they do not lower f, unless fewer than 2 f + 1
        rows remain: f is then lowered until it is less than half of their number. Near-identical rows are merged into
        one, which does not lower f: too small an f breaks the rule's guarantee, too large an f only costs accuracy.

        Raises ValueError if no row is left, or if a row holds NaN or Inf although its given norm is finite.
        """
        lengths = [norm(row) for row in rows] if norms is None else norms
        kept = [i for i, length in enumerate(lengths) if length <= _LARGEST_NORM]
        f = max(0, f - (len(rows) - len(kept)))
        chosen = [rows[i] for i in kept]
        contributions = gram(chosen, [lengths[i] for i in kept])
        groups = clusters(contributions)
        voters = [[i for i in group if kept[i] not in left_out] for group in groups]
        mixtures = one_vote(contributions, [group for group in voters if group])
        if left_out:
            f = min(f, (sum(map(len, voters)) - 1) // 2)
        for stage in self.stages:
            mixtures = stage(mixtures, f, seed)
        weights = np.zeros(len(rows))
        weights[kept] = self._reduce(mixtures, chosen, f, out) * contributions.scales
        members = tuple(tuple(kept[i] for i in group) for group in groups)
        return Aggregate(tuple(float(weight) for weight in weights), members, f)

    def _reduce(self, mixtures: Mixtures, rows: Sequence[Row], f: int, out: Tensor) -> Float64:
        """Write the aggregate to `out`; return w [n]: w[i] is the weight of the vector rows[i] * mixtures.scales[i]."""
        if isinstance(self.rule, CoordinatewiseRule):
            _reduce_blocks(self.rule, mixtures, rows, f, out)
            inputs: Float64 = mixtures.mixing.mean(0)
            return inputs
        weights: Float64 = self.rule.weights(mixtures, f) @ mixtures.mixing
        weighted_mean(rows, [float(weight) for weight in weights], out, [float(scale) for scale in mixtures.scales])
        return weights


def _reduce_blocks(rule: CoordinatewiseRule, mixtures: Mixtures, rows: Sequence[Row], f: int, out: Tensor) -> None:
    """Write the rule's result for the vectors of `mixtures` to `out`, in blocks; a `PlainFunction` gets one block.

    A user's own rule gets its blocks on the CPU, because it may use NumPy.
    """
    device = out.device if type(rule) in (Median, TrimmedMean) else torch.device("cpu")
    values = _VALUES if device.type == "cpu" else _DEVICE_VALUES
    unmixed = mixtures.m == len(rows) and bool((mixtures.mixing == np.diag(1.0 / mixtures.scales)).all())
    mixing, scales = (
        torch.from_numpy(array).float().to(device) for array in (mixtures.mixing, mixtures.scales[:, None])
    )
    size = out.numel() if isinstance(rule, PlainFunction) else max(1, values // len(rows))
    for result, *parts in zip(torch.split(out, size), *(row.split(size) for row in rows), strict=True):
        block = torch.stack([part.to(device).to_dense() for part in parts])
        result.copy_(rule.reduce(block if unmixed else mixing @ (block * scales), f))


FLAG = "--aggregation.rule"

Rule = TokenMean | Pipeline


def _adapt(name: str, loaded: object) -> Rule:
    """Make a pipeline from a user's `Pipeline`, rule, rule class, or function (rows [n, d], f) -> [d]."""
    rule = loaded() if isinstance(loaded, type) else loaded
    if isinstance(rule, Pipeline):
        return rule
    if isinstance(rule, WeightingRule | CoordinatewiseRule):
        return Pipeline((), rule)
    if callable(rule):
        return Pipeline((), PlainFunction(rule))
    raise TypeError("expected a Pipeline, a rule, or a function (rows, f) -> aggregate")


RULES: Registry[Rule] = Registry("rule", _adapt)
RULES.register("mean", TokenMean())
RULES.register("default", Pipeline((NormClip(), NNM()), GeometricMedian()))
RULES.register("clipped_mean", Pipeline((NormClip(),), Mean()))
RULES.register("median", Pipeline((), Median()))
RULES.register("trimmed_mean", Pipeline((), TrimmedMean()))
RULES.register("krum", Pipeline((), Krum()))
RULES.register("multi_krum", Pipeline((), MultiKrum()))
RULES.register("geometric_median", Pipeline((), GeometricMedian()))
RULES.register("centered_clipping", Pipeline((), CenteredClipping()))
RULES.register("nnm_trimmed_mean", Pipeline((NNM(),), TrimmedMean()))
RULES.register("nnm_median", Pipeline((NNM(),), Median()))
RULES.register("arc_nnm_trimmed_mean", Pipeline((ARC(), NNM()), TrimmedMean()))
RULES.register("bucketing_geometric_median", Pipeline((Bucketing(),), GeometricMedian()))


def pipeline(name: str) -> Pipeline:
    """Return the pipeline called `name`. Raises UsageError for an unknown name.

    The rule `mean`, which weights gradients by their tokens, is no pipeline; for it, return one with a plain mean.
    """
    rule = RULES.get(name, FLAG)
    return rule if isinstance(rule, Pipeline) else Pipeline((), Mean())


SMALLEST = 4  # fewest miners for a robust rule: 3 f + 1, where f = 1 may be hostile


@dataclass(frozen=True)
class Terms:
    """The rule of a round and f, the number of admitted contributions that may be hostile.

    `absent`: number of miners that often answer late or not at all, and have no admitted contribution in this round.
    They still count as miners when f is computed.
    """

    rule: str
    f: int
    absent: int = 0

    @property
    def least(self) -> int:
        """The fewest contributions that can be aggregated; with fewer, the model stays as it is.

        It is 3 f + 1 minus `absent`, so that absent miners cannot block a round. But it is at least 2 f + 1, so that
        most contributions are honest if f are hostile.
        """
        return max(3 * self.f + 1 - self.absent, 2 * self.f + 1)


def check_rule(rule: str) -> None:
    """Raise UsageError for an unknown rule."""
    RULES.get(rule, FLAG)


def terms(rule: str, miners: int, refused: int, absent: int = 0) -> Terms:
    """Return the rule of a round and f, the number of admitted contributions that may be hostile.

    `miners`: number of miners, including the `absent` ones; `refused`: see `byzantine`. With fewer than SMALLEST
    miners, `default` becomes `clipped_mean` with f = 0. For `mean`, f is 0 too.
    """
    if rule == "default" and miners < SMALLEST:
        return Terms("clipped_mean", 0)
    if isinstance(RULES.get(rule, FLAG), TokenMean):
        return Terms(rule, 0)
    return Terms(rule, byzantine(miners, refused), absent)


def fewest(rule: str, miners: int, refused: int, absent: int) -> int:
    """Return the fewest contributions that the rule can aggregate. For the arguments see `terms`."""
    return terms(rule, miners, refused, absent).least


def quorum(rule: str, asked: int, share: float, absent: int = 0) -> int:
    """Return after how many contributions a round ends: `share` of the `asked` miners, but at least `Terms.least`."""
    wanted = math.ceil(round(share * asked, 6))  # rounded first: 0.28 * 25 is 7.000000000000001 in floats
    return max(wanted, terms(rule, asked + absent, 0, absent).least)


def byzantine(miners: int, refused: int) -> int:
    """Return f, the number of contributions that may be hostile: a quarter of the miners, minus `refused`.

    `refused`: number of miners whose signed messages prove a fault. Missing answers do not lower f. Otherwise an
    attacker who cuts off honest miners would make the rule tolerate fewer hostile ones.
    """
    return max(0, miners // 4 - refused)


def combine(
    by: Terms,
    rows: Sequence[Row],
    norms: Sequence[float],
    tokens: Sequence[int],
    out: Float32[Tensor, " d"],
    seed: int,
    left_out: Collection[int] = (),
) -> Aggregate:
    """Write the aggregate of `rows` into `out`, with the rule and f in `by`. `tokens`: tokens assigned for each row.

    `left_out`: indices of rows that a robust rule must not use. Raises SetupError if a user's own rule fails.
    """
    rule = RULES.get(by.rule, FLAG)
    if ":" not in by.rule:
        return rule(rows, norms, by.f, out, seed, tokens, left_out)
    with plugin_errors(lambda what: SetupError(f"{FLAG} {by.rule}: {what}")):
        return rule(rows, norms, by.f, out, seed, tokens, left_out)
