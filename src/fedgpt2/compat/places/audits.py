"""Audits estimate whether a miner computed its gradient on the text it was assigned.

It computes steps R2 and R7 of studies/places.md. To audit miner i, the validator computes a gradient h_i on some
of the text assigned to that miner, drawn after all miners have answered. x_i is the miner's gradient. y_i is the part
of x_i that is orthogonal to the round's aggregate, so it is what x_i does not share with the other miners' gradients.

    trace_i = t_i <h_i, y_i> / (|x_i| U)        U: median of t |y|^2 / |x| over all miners; t: tokens assigned
    O_i = exponential mean of clip(trace_i, LOWEST, HIGHEST) over the miner's audits, with time constant MEMORY
    T_i = (k O_i + m) / (k + 1)                  k: 1 after one audit, then rising to MEMORY; m = max(1/2, median of O)
    authenticity_i = ramp(T_i / m, LEAST, FULL)  0 up to LEAST, 1 from FULL on, linear in between

y_i is mostly the noise of the miner's own text, and h_i contains the same noise. So if x_i was computed on that text,
trace_i is about 1 on average (studies/places.md, A7). It is about 0 if x_i was made without that text: from old
aggregates, from other miners' gradients, or on another miner's text. The trace of a single audit has a standard
deviation of up to 0.7, because an audit uses few tokens. Therefore

- each trace is clipped; LOWEST is only a little below 0, so that one bad audit costs an honest miner little;
- T_i moves the average of a miner with few audits towards the median m, as if one more audit had given the result m.

A gradient computed on the texts of two miners has a trace of about 1/2 for each. FULL is above 1/2, so neither of the
two miners gets full authenticity for it.

The idea is from the proof of computation by Lidin et al., "Incentivizing permissionless distributed learning of LLMs"
(2025, arXiv 2505.21684), which compares a gradient's effect on assigned text with its effect on random text.
"""

import hashlib
import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median

import numpy as np
from numpy.typing import NDArray

from fedgpt2.compat.places.outcomes import MinerOutcome
from fedgpt2.compat.places.standing import Average, Standing, clip, ramp
from fedgpt2.config import Ranking
from fedgpt2.protocol.round_record import Audit
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Verdict

__all__ = [
    "MEMORY",
    "Budget",
    "Shared",
    "audit_result",
    "authenticity",
    "budget",
    "draw_sample",
    "update_audits",
    "window_shape",
]

FEWEST = 3  # with fewer admitted miners nothing is measured: if two differ, nobody can tell which one is right
MOST = 4096  # by default, the ranking uses at most so many tokens a round; more improve it little
_SHARE = 10  # by default, the ranking uses one token for every 10 assigned
_SHORTEST = 16  # fewest tokens of an audit

MEMORY = 8  # an audit's weight in the average falls to 1/e after this many further audits
LEAST, FULL = 0.3, 0.7  # authenticity rises from 0 to 1 as a miner's average rises from LEAST to FULL times the median
LOWEST, HIGHEST = -0.5, 1.5  # limits of an audit's result
_ROUNDING = 1e-5  # if |y|² / |x|² is less, y may be rounding error (y: part of gradient x orthogonal to the aggregate)
_MIDDLE = 0.5  # if the median of the audit averages O is lower, this value is used instead

Float64 = NDArray[np.float64]


@dataclass(frozen=True)
class Budget:
    """How many tokens the ranking uses in a round; all 0 if nothing is measured."""

    gradient: int = 0  # tokens of the scoring gradient, which measures how much the contributions lower the loss
    audits: int = 0  # number of audits
    audit: int = 0  # tokens of each audit


def budget(rule: Ranking, assigned: Sequence[int]) -> Budget:
    """Compute how many tokens the ranking uses, at most half for audits. `assigned`: tokens assigned to each miner."""
    if rule.rule == "off" or len(assigned) < FEWEST:
        return Budget()
    tokens = rule.tokens or min(MOST, sum(assigned) // _SHARE)
    audits = min(rule.audits, len(assigned), tokens // 2 // _SHORTEST)
    audit = tokens // 2 // audits if audits else 0
    return Budget(tokens - audits * audit, audits, audit)


def window_shape(tokens: int, seq_len: int) -> tuple[int, int]:
    """Return how many windows to use and to which length to cut them, so that they have at most `tokens` in all."""
    count = -(-tokens // seq_len)
    return count, tokens // max(1, count)


@dataclass(frozen=True)
class Shared:
    """Norms of a round's contributions x, and their inner products with the round's aggregate a, which is not 0."""

    norms: Float64  # [n] |x|
    along: Float64  # [n] <x, a>
    square: float  # |a|²
    tokens: Float64  # [n] assigned to each miner

    def trace(self, i: int, slope: float, shared_slope: float) -> float:
        """Compute the result of an audit of miner i, trace_i, from `slope` = <h_i, x_i> and `shared_slope` = <h_i, a>.

        h_i is the gradient that the validator computed on the miner's text. The result is NaN or infinite if most x are
        multiples of a, except for rounding errors.
        """
        squares = self.norms**2
        own = squares - self.along**2 / self.square
        typical = np.median(np.where(own > _ROUNDING * squares, self.tokens * own / self.norms, 0.0))
        with np.errstate(divide="ignore", invalid="ignore"):
            own_slope = slope - self.along[i] * shared_slope / self.square
            return float(self.tokens[i] * own_slope / (self.norms[i] * typical))


def audit_result(outcome: MinerOutcome, audit: Audit) -> float | None:
    """Return the value that an audit adds to the miner's average of audit results; None if it adds nothing.

    This is the trace, clipped to the range from LOWEST to HIGHEST, or 0 for a replay, which is made without any text.
    """
    if outcome.verdict is Verdict.REPLAY:
        return 0.0
    return clip(audit.trace, LOWEST, HIGHEST) if outcome.verdict in (Verdict.OWN, Verdict.COPY) else None


def update_audits(
    standings: Mapping[Hotkey, Standing], outcomes: Mapping[Hotkey, MinerOutcome], audits: Sequence[Audit]
) -> dict[Hotkey, Standing]:
    """Return the standings of the audited miners, with the new results added to their averages."""
    results = {audit.hotkey: audit_result(outcomes[audit.hotkey], audit) for audit in audits}
    return {
        hotkey: replace(standings[hotkey], audits=standings[hotkey].audits.add(result, MEMORY))
        for hotkey, result in results.items()
    }


def authenticity(standings: Mapping[Hotkey, Standing]) -> dict[Hotkey, float]:
    """Compute each miner's authenticity, 0 to 1 (see the top of this file). It is 1 before the miner's first audit."""
    averages = [standing.audits.value(0.0) for standing in standings.values() if standing.audits.weight]
    middle = max(_MIDDLE, median(averages or [_MIDDLE]))
    return {hotkey: _authenticity(standing.audits, middle) for hotkey, standing in standings.items()}


def _authenticity(audits: Average, middle: float) -> float:
    count = audits.weight * MEMORY
    return ramp((count * audits.value(0.0) + middle) / (count + 1.0) / middle, LEAST, FULL)


def draw_sample(
    standings: Mapping[Hotkey, Standing], admitted: Iterable[Hotkey], n: int, seed: bytes
) -> tuple[Hotkey, ...]:
    """Draw `n` of the admitted miners for an audit, without replacement; returns them sorted by hotkey.

    A miner is drawn with weight w = variance of its rating / (1 / MEMORY + a); a grows from 0 to 1 with the number of
    its audits. So at equal variance, a miner never audited is nine times as likely as one with many audits. The `n`
    miners with the largest u^(1/w) are drawn; u, from 0 to 1, is computed from SHA-256 of `seed` and the hotkey
    (Efraimidis and Spirakis, "Weighted random sampling with a reservoir", 2006).
    `seed` must be secret until all answers are in.
    """
    keys = []
    for hotkey in admitted:
        standing = standings.get(hotkey, Standing())
        weight = standing.rating.sigma**2 / (1.0 / MEMORY + standing.audits.weight)
        drawn = int.from_bytes(hashlib.sha256(seed + hotkey.encode()).digest()[:8], "big")
        keys.append((math.log((drawn + 1) / 2**64) / weight, hotkey))
    return tuple(sorted(hotkey for _, hotkey in sorted(keys, reverse=True)[:n]))
