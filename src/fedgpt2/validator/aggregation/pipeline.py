"""A robust aggregation rule as a pipeline: merge copies, transform the contributions in stages, and combine them.

A `WeightingRule` reads the contributions once for the weighted sum; a `CoordinatewiseRule` works on them block by
block. Neither holds an n x d matrix, and contributions may be mapped from files. Only a user's plain function
gets all values at once. The passes run on the device of the aggregate; a contribution is there, or on the host.
Sparse contributions (`aggregation.sparse`) stay sparse under a `WeightingRule`; the other rules get dense blocks.

Letters: n contributions, of which f may be hostile; m vectors formed from them; d parameters.
"""

from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.validator.aggregation.clusters import clusters, one_vote
from fedgpt2.validator.aggregation.gram import Float64, Mixtures, gram, norm
from fedgpt2.validator.aggregation.history import History
from fedgpt2.validator.aggregation.interface import Admitted, Aggregate, Terms, byzantine
from fedgpt2.validator.aggregation.rules import (
    CoordinatewiseRule,
    Median,
    PlainFunction,
    TrimmedMean,
    WeightingRule,
    weighted_mean,
)
from fedgpt2.validator.aggregation.sparse import Row
from fedgpt2.validator.aggregation.stages import Stage

_VALUES = 1 << 20  # number of values in a block, all rows together
_DEVICE_VALUES = 1 << 25  # the same on other devices than the CPU: many, for fewer kernel launches
_LARGEST_NORM = 1e36  # rows with larger norms are left out: their sums would overflow fp32


@dataclass(frozen=True)
class Pipeline:
    """Stages that transform the contributions, then a rule that combines them."""

    stages: tuple[Stage, ...]
    rule: WeightingRule | CoordinatewiseRule

    robust = True

    @property
    def has_weights(self) -> bool:
        """See `Rule`."""
        return not isinstance(self.rule, CoordinatewiseRule)

    @property
    def follows_trust(self) -> bool:
        """See `Rule`."""
        return False

    def terms(self, name: str, miners: int, refused: int, absent: int) -> Terms:
        """See `Rule`."""
        return Terms(name, byzantine(miners, refused), absent)

    def aggregate(
        self, by: Terms, admitted: Admitted, history: History, out: Float32[Tensor, " d"]
    ) -> tuple[Aggregate, History]:
        """See `Rule`."""
        return self(admitted.rows, admitted.norms, by.f, out, admitted.seed), history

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
