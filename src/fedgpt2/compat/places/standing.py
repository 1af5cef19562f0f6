"""The standing of a miner: what is stored between rounds (contribution, verdicts, rating, audits), and the pay.

This module computes steps R6, R9 and R10 of studies/places.md.

**Contribution share**: the factor, 0 to 1, by which a miner's round scores are multiplied. c_i is `Credit.contribution`
of its gradient: how much it lowers the loss. |g| is the norm of the scoring gradient.

    a_i = clip(c_i / |g|, -b, b)         contribution of a round; b = max(BOUND median of N, FLOOR_BOUND), 1 at first
    N_i = exponential mean of a_i over the miner's rounds; a replay counts as 0, a copy is left out
    share_i = ramp(N_i / max(median of N, FLOOR), LEAST, FULL)      0 up to LEAST, 1 from FULL on, linear in between

Medians are over the miners that sent a gradient of their own in the round. FULL is below 1 because half of all honest
miners are below the median. Because of LEAST, a miner that mixes a small gradient into old aggregates gets little.
BOUND limits the effect of a single round, because an honest gradient may raise the loss when training is unstable.
Below FLOOR a median is only rounding error.

**Rating**: mean mu_i and standard deviation sigma_i of miner i's quality, estimated from places by Plackett and Luce's
model (Weng and Lin, "A Bayesian approximation method for online ranking", JMLR 12, 2011, algorithm 4). The package
openskill computes it. In each round sigma_i² first grows by tau², because a miner's quality may change. Then, with
c² = sum of (sigma_q² + BETA²) over all compared miners q, and ties_q = number of miners that share q's place:

    p_iq = exp(mu_i / c) / sum of exp(mu_s / c) over all miners s with q's place or a worse one
    mu_i += (sigma_i² / c) sum of (1[q = i] - p_iq) / ties_q over all miners q with i's place or a better one
    sigma_i² *= max(1 - gamma (sigma_i² / c²) sum over the same q of p_iq (1 - p_iq) / ties_q, 1e-4)

The paper leaves gamma open; here it is 1. Openskill's default, sigma_i / c, gets smaller the more miners there are;
with it, the ratings of twelve equally good miners hardly converge (studies/places.md, A9).

**Pay** grows with the square of the score, so a machine that splits its work among k hotkeys, each rated lower, earns
less than with one (Gauntlet, arXiv 2505.21684, uses the same power). A miner is rated from its first round, but paid
only from the fifth round with a gradient of its own (`clean_rounds`), so replacing a badly rated hotkey by a new one
costs unpaid rounds.
"""

import math
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace
from statistics import median
from typing import TypeVar

from openskill.models import PlackettLuce

from fedgpt2.compat.places.outcomes import MinerOutcome
from fedgpt2.config import Ranking
from fedgpt2.types import Hotkey
from fedgpt2.validator.ranking.rank import Verdict

__all__ = [
    "BETA",
    "CAUTION",
    "INITIAL",
    "MU",
    "SIGMA",
    "Average",
    "Rating",
    "Standing",
    "clip",
    "contribution_shares",
    "places",
    "ramp",
    "update_conduct",
    "update_contributions",
    "update_ratings",
]

T = TypeVar("T")

# Least value used as the median of the average contributions N; unit: |g|, the norm of the scoring gradient. It is far
# above the rounding errors of inner products (2e-6 of the lengths, more after the projection), and below the values of
# honest gradients (0.01 and more).
FLOOR = 1e-3
LEAST, FULL = 3 / 8, 3 / 4  # the contribution share rises from 0 to 1 as N rises from LEAST to FULL times its median
BOUND = 2.0  # the contribution of one round is limited to this multiple of the median of N
FLOOR_BOUND = 0.05  # least value of this limit, in units of |g|; with less, a low median could not rise

MU, SIGMA = 25.0, 25 / 3  # rating of a miner that was never compared
BETA = 25 / 6  # standard deviation of a miner's performance in one round
CAUTION = 3.0  # number of standard deviations subtracted from a rating


def clip(value: float, least: float, most: float) -> float:
    """Limit `value` to the range from `least` to `most`."""
    return min(most, max(least, value))


def ramp(value: float, least: float, full: float) -> float:
    """Return 0 up to `least`, 1 from `full` on, and interpolate linearly in between."""
    return clip((value - least) / (full - least), 0.0, 1.0)


@dataclass(frozen=True)
class Average:
    """Exponentially weighted mean, unbiased from the first value on."""

    total: float = 0.0
    weight: float = 0.0

    def add(self, value: float | None, rounds: int) -> "Average":
        """Return the mean with `value` added; its weight falls to 1/e after `rounds` more values. None adds nothing."""
        if value is None:
            return self
        newest = 1.0 / max(1, rounds)
        return Average((1.0 - newest) * self.total + newest * value, (1.0 - newest) * self.weight + newest)

    def value(self, empty: T) -> float | T:
        """Return the mean; `empty` before the first value."""
        return self.total / self.weight if self.weight else empty


@dataclass(frozen=True)
class Rating:
    """Mean and standard deviation of a miner's estimated quality."""

    mu: float
    sigma: float

    @property
    def ordinal(self) -> float:
        """The mean minus CAUTION (3) standard deviations. Pay is computed from it."""
        return self.mu - CAUTION * self.sigma


INITIAL = Rating(MU, SIGMA)


@dataclass(frozen=True)
class Standing:
    """What is stored about a miner between rounds.

    `_CONDUCT` below says how verdicts change reliability, originality and presence.
    """

    rating: Rating = INITIAL
    contribution: Average = Average()  # average contribution N, in units of |g|, the norm of the scoring gradient
    audits: Average = Average()  # average audit result, O in `compat.places.audits`
    trusted: float = 1.0  # authenticity (see `compat.places.audits`) in the last round in which the miner was compared
    reliability: Average = Average()  # average of 1 (admitted) and 0 (refused or failed by its own fault)
    share: Average = Average()  # originality: average of 1 (own gradient) and 0 (copy or replay)
    presence: Average = Average()  # share of recent rounds in which the miner sent a gradient of its own
    clean: int = 0  # rounds with a gradient of its own
    refusals: int = 0  # rounds lost by the miner's own fault, also those in which most miners failed
    orders: int = 0  # rounds in which the miner was asked for a gradient

    @property
    def score(self) -> float:
        """Score in the ranking table: `rating.ordinal`, at least 0, times reliability, originality and authenticity.

        Authenticity reduces the whole rating, so that it also applies to places won before the first audits.
        """
        cautious = max(0.0, self.rating.ordinal)
        return cautious * self.reliability.value(1.0) * self.share.value(1.0) * self.trusted

    def pay(self, rule: Ranking) -> float:
        """Compute the pay, not yet normalised over all miners; 0 for fewer than `clean_rounds` gradients of its own.

        The factor presence makes pay proportional to delivered gradients, so a machine that alternates between two
        hotkeys is paid for one.
        """
        if self.clean < rule.clean_rounds:
            return 0.0
        return float(self.score**rule.power) * self.presence.value(0.0)

    def unpaid(self, rule: Ranking) -> str | None:
        """Why the pay is 0, in words; None for a miner that is paid."""
        if self.pay(rule) > 0.0:
            return None
        needed = max(1, rule.clean_rounds)
        reasons = (
            (self.reliability.value(1.0) == 0.0, "all its gradients were refused, or it reported a failure"),
            (self.share.value(1.0) == 0.0, "it sent only copies or replays"),
            (self.clean < needed, f"new: {self.clean} of {needed} rounds with a gradient of its own"),
            (self.rating == INITIAL, "not compared yet: that needs 3 admitted gradients in a round"),
            (self.trusted == 0.0, "audits find no trace of its assigned text"),
        )
        return next((words for holds, words in reasons if holds), "its rating is low, or still uncertain")


# Values that a verdict adds to the averages reliability, originality and presence; None adds nothing. If k hotkeys send
# the same gradient, only one gets the verdict OWN, so the sum of their originality is at most 1.
_CONDUCT: Mapping[Verdict | None, tuple[float | None, float | None, float | None]] = {
    Verdict.OWN: (1.0, 1.0, 1.0),
    Verdict.COPY: (1.0, 0.0, 0.0),
    Verdict.REPLAY: (1.0, 0.0, 0.0),
    Verdict.FAULT: (0.0, None, 0.0),
    Verdict.EXCUSED: (None, None, None),
    Verdict.UNHEARD: (None, None, 0.0),
    None: (None, None, 0.0),  # the miner was not asked for a gradient
}


def update_conduct(
    standings: Mapping[Hotkey, Standing], outcomes: Mapping[Hotkey, MinerOutcome], memory: int, *, common_failure: bool
) -> dict[Hotkey, Standing]:
    """Return all standings, updated by the verdicts of a round. Miners that were not asked are updated too.

    `common_failure`: most miners failed, so no miner counts as absent.
    """
    updated = {}
    for hotkey in sorted({*standings, *outcomes}):
        standing = standings.get(hotkey, Standing())
        verdict = outcomes[hotkey].verdict if hotkey in outcomes else None
        reliability, share, presence = _CONDUCT[verdict]
        own = verdict is Verdict.OWN
        updated[hotkey] = replace(
            standing,
            reliability=standing.reliability.add(reliability, memory),
            share=standing.share.add(share, memory),
            presence=standing.presence.add(presence if own or not common_failure else None, memory),
            clean=standing.clean + own,
            refusals=standing.refusals + (verdict in (Verdict.FAULT, Verdict.EXCUSED)),
            orders=standing.orders + (verdict is not None),
        )
    return updated


def update_contributions(
    standings: Mapping[Hotkey, Standing], outcomes: Mapping[Hotkey, MinerOutcome], gradient_norm: float, memory: int
) -> dict[Hotkey, Standing]:
    """Add the contributions of a round to the miners' average contributions N; return the standings that changed."""
    compared = [standings[hotkey].contribution for hotkey, outcome in outcomes.items() if outcome.effect is not None]
    most = bound([average.value(0.0) for average in compared if average.weight])
    updated = {}
    for hotkey, outcome in outcomes.items():
        value = round_contribution(outcome, gradient_norm)
        if value is not None:
            average = standings[hotkey].contribution.add(clip(value, -most, most), memory)
            updated[hotkey] = replace(standings[hotkey], contribution=average)
    return updated


def round_contribution(outcome: MinerOutcome, gradient_norm: float) -> float | None:
    """Compute a miner's contribution in one round, from -1 to 1; None if its gradient is a copy or was not measured."""
    if outcome.verdict is Verdict.REPLAY:
        return 0.0
    if outcome.verdict is not Verdict.OWN or outcome.credit is None or not gradient_norm > 0.0:
        return None
    value = outcome.credit.contribution / gradient_norm
    return clip(value, -1.0, 1.0) if math.isfinite(value) else None


def bound(averages: Collection[float]) -> float:
    """Compute b; a round's contributions are clipped to [-b, b]. `averages`: average contributions N before it."""
    return max(BOUND * median(averages), FLOOR_BOUND) if averages else 1.0


def contribution_shares(averages: Mapping[Hotkey, float]) -> dict[Hotkey, float]:
    """From the average contributions N, compute the factor (0 to 1) that multiplies each miner's round scores."""
    middle = max(median(averages.values()), FLOOR) if averages else FLOOR
    return {hotkey: ramp(each / middle, LEAST, FULL) for hotkey, each in averages.items()}


def places(scores: Mapping[Hotkey, float], last: Sequence[Hotkey]) -> dict[Hotkey, int]:
    """Return the place of each miner: 1 for the highest score; the miners in `last` share the last place.

    Equal scores share a place, and the places after it are skipped (1, 2, 2, 4). The result is empty if there are fewer
    than two miners or no scores. Raises ValueError for a NaN or infinite score.
    """
    if not all(map(math.isfinite, scores.values())):
        raise ValueError(f"scores must be finite, got {dict(scores)}")
    if not scores or len(scores) + len(last) < 2:
        return {}
    ordered = sorted(scores.values(), reverse=True)
    reached = {hotkey: ordered.index(score) + 1 for hotkey, score in scores.items()}
    return {**reached, **dict.fromkeys(last, len(ordered) + 1)}


def update_ratings(
    standings: Mapping[Hotkey, Standing], reached: Mapping[Hotkey, int], tau: float
) -> dict[Hotkey, Standing]:
    """Return the standings of the compared miners, with ratings updated by the places they `reached` in a round."""
    miners, model = sorted(reached), PlackettLuce(mu=MU, sigma=SIGMA, beta=BETA, tau=tau, gamma=lambda *_: 1.0)
    ratings = [standings[miner].rating for miner in miners]
    teams = [[model.rating(mu=rating.mu, sigma=rating.sigma)] for rating in ratings]
    rated = model.rate(teams, ranks=[float(reached[miner]) for miner in miners]) if teams else []
    return {
        miner: replace(standings[miner], rating=Rating(team[0].mu, team[0].sigma))
        for miner, team in zip(miners, rated, strict=True)
    }
