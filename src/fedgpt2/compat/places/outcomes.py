"""Compute for each miner of a round how much its gradient lowers the loss, and a verdict: own work, copy, fault, …

This module computes steps R4 and R5 of studies/places.md. Letters: g is the scoring gradient, which the validator
computes on text that no miner knew; x is one of n contributions (the gradients that miners sent); b is one of k
baseline vectors (old aggregates and the optimizer's momentum), which any miner could send without work.

A step of length eta along -x lowers the loss on the scoring text by eta <g, x> / |x| + O(eta²). So <g, x> / |x|
compares contributions regardless of their length. By this measure alone, the last aggregate, sent again, would beat
every honest miner in a quarter to a third of the rounds. So the part of x in the span of the baseline vectors is
removed. P projects onto this span:

    x' = x - P x        added = <g, x'> / |x|        residual_fraction = |x'| / |x|

Adding baseline vectors to a contribution gains little (proof: studies/places.md, appendix A). First-order estimates
like <g, x> are also used by Koh and Liang, "Understanding black-box predictions via influence functions" (2017), and
Pruthi et al., "Estimating training data influence by tracing gradient descent" (2020).

Credits are computed by IEEE operations on float64 in a fixed order, so every machine computes the same bits.
"""

import math
from collections.abc import Collection, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from fedgpt2.errors import Reason
from fedgpt2.protocol.round_record import MinerRecord, Products, RoundRecord
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Verdict

__all__ = [
    "RECENT",
    "REPLAY",
    "Credit",
    "MinerOutcome",
    "common_failure",
    "credits",
    "is_zero",
    "round_outcomes",
]

Float64 = NDArray[np.float64]

# Number of recent aggregates among the baseline vectors. If only the last one, b_1, were among them, 2 b_1 - b_2 would
# count as a miner's own work, where b_2 is the aggregate before b_1; with SGD as optimizer, even b_2 alone would.
RECENT = 2

# If less than this fraction of a baseline vector's squared length is outside the span of the others, the vector counts
# as part of that span. Inner products have errors of 2e-6 of the lengths, so the rest is mostly rounding error.
_CUT_OFF = 1e-5
_LEAST_NORM = 1e-15  # a contribution with a smaller norm counts as zero: its inner products may be rounded to 0
REPLAY = 0.01  # a contribution with a smaller |x'| / |x| is a replay: a combination of baseline vectors


@dataclass(frozen=True)
class Credit:
    """How much a step of length 1 along -x lowers the loss (first-order estimate, nats per token); x: contribution."""

    raw: float  # <g, x> / |x|; g: the scoring gradient
    added: float  # <g, x'> / |x|; x': the part of x outside the span of the baseline vectors
    residual_fraction: float  # |x'| / |x|

    @property
    def contribution(self) -> float:
        """The value `added`; but if the gradient would raise the loss (raw < 0), the smaller of `raw` and `added`."""
        return min(self.raw, self.added) if self.raw < 0.0 else self.added

    @property
    def effect(self) -> float:
        """The value from which the round score is computed: a third of `raw` plus two thirds of `contribution`."""
        return (self.raw + 2.0 * self.contribution) / 3.0


def credits(record: RoundRecord) -> dict[Hotkey, Credit]:
    """Compute the credit of each measured contribution that is not zero, sorted by hotkey."""
    products = record.evidence.products
    if products is None:
        return {}
    norms = {miner.hotkey: miner.norm for miner in record.miners if miner.admitted and not is_zero(miner.norm)}
    order = sorted((hotkey, i) for i, hotkey in enumerate(products.miners) if hotkey in norms)
    if not order:
        return {}
    k, lengths = len(products.baseline), np.array([norms[hotkey] for hotkey, _ in order])
    gram = _gram(products, [i for _, i in order])
    residual, squares = _outside(gram, k, lengths**2)
    columns = (gram[k + 1 :, k] / lengths, residual / lengths, np.sqrt(np.maximum(squares, 0.0)) / lengths)
    rows = zip(order, *(column.tolist() for column in columns), strict=True)
    return {hotkey: Credit(raw, added, min(1.0, fraction)) for (hotkey, _), raw, added, fraction in rows}


def is_zero(norm: float | None) -> bool:
    """Whether a contribution with this norm counts as zero, which needs no work."""
    return norm is None or norm < _LEAST_NORM


def _gram(products: Products, contributions: Sequence[int]) -> Float64:
    """Return the inner products of all b, g and x (rows) with all b and g (columns), [k + 1 + n, k + 1].

    b: baseline vectors; g: scoring gradient; x: the contributions with the indices `contributions`.
    """
    triangle = [*products.baseline_gram, (*products.gradient_baseline, products.gradient_norm**2)]
    square = np.zeros((len(triangle), len(triangle)))
    for i, row in enumerate(triangle):
        square[i, : i + 1] = square[: i + 1, i] = row
    return np.concatenate(
        [square, [(*products.contributions_baseline[i], products.gradient[i]) for i in contributions]]
    )


def _outside(gram: Float64, k: int, squares: Float64) -> tuple[Float64, Float64]:
    """Compute <g, x'> and |x'|², [n] each, from the inner products `gram` (see `_gram`) and from `squares`, |x|².

    x' is the part of x outside the span of the baseline vectors b. Gaussian elimination removes the b, one by one, from
    all vectors: each time the one with the largest remaining fraction of its squared length, until this fraction is at
    most _CUT_OFF. So a b that is zero or equal to another one changes nothing (studies/places.md, A4).
    """
    lengths = np.diagonal(gram)[:k]
    waiting = [i for i in range(k) if lengths[i] > 0.0]
    while waiting:
        pivot = max(waiting, key=lambda i: float(gram[i, i] / lengths[i]))
        column, left = gram[:, pivot], gram[pivot, pivot]
        if left <= _CUT_OFF * lengths[pivot]:
            break
        squares = squares - column[k + 1 :] ** 2 / left
        gram = gram - np.multiply.outer(column / left, gram[pivot])
        waiting.remove(pivot)
    return gram[k + 1 :, k], squares


@dataclass(frozen=True)
class MinerOutcome:
    """The verdict on one miner in one round, and the measurements behind it."""

    verdict: Verdict
    credit: Credit | None = None  # None if the contribution was not measured
    keeper: Hotkey | None = None  # for a copy: the miner that gets the credit for this gradient

    @property
    def effect(self) -> float | None:
        """How much the miner's gradient lowers the loss, at least 0; None if the miner gets no round score."""
        if self.verdict is not Verdict.OWN or self.credit is None or not math.isfinite(self.credit.effect):
            return None
        return max(0.0, self.credit.effect)

    @property
    def last(self) -> bool:
        """Whether the miner gets the last place in the round's ranking."""
        return self.verdict in (Verdict.FAULT, Verdict.REPLAY)


def round_outcomes(record: RoundRecord, distrusted: Collection[Hotkey] = ()) -> dict[Hotkey, MinerOutcome]:
    """Compute the outcome of every miner of the round, sorted by hotkey. `distrusted`: miners with bad audits."""
    kept, measured, common = keepers(record, distrusted), credits(record), common_failure(record)
    return {
        miner.hotkey: _admitted(miner, kept.get(miner.cluster, miner.hotkey), measured.get(miner.hotkey))
        if miner.admitted
        else MinerOutcome(_absent(miner, common_failure=common))
        for miner in sorted(record.miners, key=lambda miner: miner.hotkey)
    }


def common_failure(record: RoundRecord) -> bool:
    """Whether more than half of the round's miners have no admitted gradient; then no miner is blamed.

    At most a quarter of the miners is assumed to be hostile. So if more than half fail, there is a common cause.
    """
    return 2 * sum(not miner.admitted for miner in record.miners) > len(record.miners)


def keepers(record: RoundRecord, distrusted: Collection[Hotkey] = ()) -> dict[int | None, Hotkey]:
    """Return for each cluster of near-identical gradients the one miner that gets the credit.

    It is the miner that announced the digest of its gradient first, by the validator's clock. Equal times are sorted by
    hotkey; miners that announced no digest come after these. `distrusted` miners (with bad audits) come last of all:
    assignments are public, so a fast machine could compute the gradient of another miner and announce it first.
    """
    claims = sorted(
        (
            miner.hotkey in distrusted,
            math.inf if miner.committed is None else miner.committed,
            miner.hotkey,
            miner.cluster,
        )
        for miner in record.miners
        if miner.admitted and miner.cluster is not None
    )
    return {cluster: hotkey for *_, hotkey, cluster in reversed(claims)}  # the first claim replaces later ones


def _admitted(miner: MinerRecord, keeper: Hotkey, credit: Credit | None) -> MinerOutcome:
    if keeper != miner.hotkey:
        return MinerOutcome(Verdict.COPY, credit, keeper)
    replayed = credit.residual_fraction < REPLAY if credit else is_zero(miner.norm)
    return MinerOutcome(Verdict.REPLAY if replayed else Verdict.OWN, credit)


def _absent(miner: MinerRecord, *, common_failure: bool) -> Verdict:
    if miner.reason == Reason.DUPLICATE:
        return Verdict.COPY  # not FAULT: two miners sent the same bytes, and nobody knows which one computed them
    if not miner.at_fault:
        return Verdict.UNHEARD
    return Verdict.EXCUSED if common_failure else Verdict.FAULT
