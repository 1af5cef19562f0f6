"""Attacks that send combinations of the honest gradients of the round.

The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.

Letters: h honest gradients, f hostile miners, d parameters.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import product

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.tools.simulate.attacks import formulas
from fedgpt2.tools.simulate.attacks.base import DISTINCT, Attack, RoundView, distinct, near_copies
from fedgpt2.tools.simulate.attacks.formulas import Moments, moments, sign_flip
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient, tiny_batch
from fedgpt2.validator.aggregation.base import byzantine
from fedgpt2.validator.aggregation.gram import Float64
from fedgpt2.validator.aggregation.pipeline import Pipeline, clusters, one_vote
from fedgpt2.validator.aggregation.rules import CoordinatewiseRule

Formula = Callable[[Float32[Tensor, "h d"], int], Float32[Tensor, " d"]]  # honest gradients, f -> hostile gradient


def same_row(formula: Formula, spread: Callable[[Tensor, Sequence[Tensor]], Sequence[Tensor]] = distinct) -> Attack:
    """Make an attack in which all hostile miners send the gradient that `formula` returns, with different noise.

    `spread` adds the noise. With `distinct`, the aggregation counts these gradients separately; with `near_copies`, it
    counts them as one.
    """
    return lambda view: spread(formula(view.honest(), view.f), view.noise())


def gaussian(view: RoundView) -> Sequence[Tensor]:
    """Send independent noise with the norm of an honest gradient."""
    norm = typical_norm(view)
    return [noise * norm for noise in view.noise()]


def copied(view: RoundView) -> Sequence[Tensor]:
    """Let hostile miner i send a copy of honest miner i's gradient."""
    honest = view.honest()
    return [honest[i % len(honest)] for i in range(view.f)]


def copied_with_noise(view: RoundView) -> Sequence[Tensor]:
    """Send the same as `copied`, with noise of 1 % of the norm."""
    rows = zip(copied(view), view.noise(), strict=True)
    return [torch.add(row, noise, alpha=0.01 * float(row.norm())) for row, noise in rows]


def typical_norm(view: RoundView) -> float:
    """Return the median norm of the honest gradients."""
    return float(torch.stack([row.norm() for row in view.honest()]).median())


@dataclass(frozen=True)
class Candidates:
    """Possible attacks with one parameter, the strength x.

    With strength x, hostile miners send a * mean + b * std of the honest gradients, where (a, b) = `at(x)`.
    """

    at: Callable[[float], tuple[float, float]]
    between: tuple[float, float]  # least and largest strength
    evaluations: int  # number of strengths to try

    def worst(self, damage: Callable[[float, float], float]) -> tuple[float, float, float]:
        """Search for the most harmful strength; returns (damage, a, b). `damage(a, b)` computes an attack's damage."""
        done, x = formulas.search(lambda x: damage(*self.at(x)), self.evaluations, self.between)
        return (done, *self.at(x))


@dataclass(frozen=True)
class Strongest:
    """Sends the candidate that moves the aggregate furthest from the honest mean, with different noise for each miner.

    After González, Guerraoui, Pinot, Rizk, Stephan, Taïani, "ByzFL", 2025, arXiv 2505.24802. Their search doubles the
    strength while the damage grows, and so can miss low strengths that robust rules accept. `formulas.search` therefore
    tries the whole range first.
    """

    candidates: Sequence[Candidates]

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return the most harmful gradient found, with enough noise that each miner is counted separately."""
        noise = view.noise()
        rule = probe(view.honest(), noise, view.pipeline, view.rng)
        _, mean, std = max(each.worst(rule.damage) for each in self.candidates)
        return distinct(torch.add(rule.stats.mean * mean, rule.stats.std, alpha=std), noise)


opt_ipm = Strongest([Candidates(lambda x: (-x, 0.0), (0.1, 100.0), 20)])
"""`formulas.ipm` with the most harmful strength."""

opt_alie = Strongest(
    [Candidates(lambda x: (1.0, x), (0.25, 8.0), 10), Candidates(lambda x: (1.0, -x), (0.25, 8.0), 10)]
)
"""`formulas.alie` with the most harmful strength and sign."""


# --- Measure the effect of possible attacks on an aggregation rule without computing their gradients.
# A candidate is a combination of the honest gradients, their standard deviation and noise. The inner products of these
# few vectors are computed once, and those of every candidate follow from them. An aggregation needs no more than that,
# unless its rule is coordinatewise. So twenty trials take less time than one real aggregation.
# Letters: h honest gradients, f hostile ones, v mixtures (the vectors that `gradient_stats.Moments` lists), s sampled
# parameters, d parameters.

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


# --- Attacks that plan over many rounds.
# The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.
# Letters: h honest gradients, f hostile miners, d parameters.

_NOISE = 0.3  # norm of the noise / spread of the honest gradients; below 0.2, all these miners would be counted as one
_TRUSTED = 0.75  # attack when the miners' mean share of the aggregate reaches this fraction of an equal share
_DECAY = 0.7  # factor per round for old values in the running mean of shares
_HONEST_ROUNDS = 3  # least number of honest rounds before an attack
_ATTACK_ROUNDS = 2  # length of an attack


@dataclass
class TimeCoupled:
    """Sends the honest mean plus a small bias, which is the same in every round and so adds up over many.

    The bias has the direction opposite to the honest mean of the first round. Bias and noise together are so long that
    each hostile gradient is as far from the honest mean as the median honest gradient.
    """

    _direction: Tensor | None = field(default=None, init=False)

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return the sum of mean and bias, with different noise for each miner."""
        stats = moments(view.honest())
        if self._direction is None:
            self._direction = -stats.mean / max(float(stats.mean.norm()), 1e-30)
        spread = float(torch.from_numpy(stats.honest.distances_to(stats.point(1.0)[: stats.h])).median())
        length = _NOISE * spread
        row = torch.add(stats.mean, self._direction, alpha=(spread**2 - length**2) ** 0.5)
        return [torch.add(row, noise, alpha=length) for noise in view.noise()]


@dataclass
class ScoreAware:
    """Alternates: honest gradients until they get 3/4 of an equal share of the aggregate, then attacks for 2 rounds."""

    standing: float = 0.0  # running mean of (share of the aggregate / equal share)
    _honest: int = field(default=0, init=False)  # consecutive honest rounds
    _attacks: int = field(default=0, init=False)  # remaining rounds of the attack

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return honest gradients, or those of `sign_flip` during an attack."""
        self._update_standing(view)
        if not self._attacks and self._honest >= _HONEST_ROUNDS and self.standing >= _TRUSTED:
            self._attacks, self._honest = _ATTACK_ROUNDS, 0
        if self._attacks:
            self._attacks -= 1
            return distinct(sign_flip(view.honest(), view.f), view.noise())
        self._honest += 1
        return [own_gradient(view, i) for i in range(view.f)]

    def _update_standing(self, view: RoundView) -> None:
        """Add the hostile miners' shares of the last aggregate to `standing`, if they sent honest gradients for it."""
        if self._honest and view.aggregate is not None:
            share = sum(view.shares) / max(1, view.f) * (view.f + len(view.honest()))
            self.standing = _DECAY * self.standing + (1.0 - _DECAY) * share


# --- Attacks that replay the last step of the validator instead of computing a gradient.
# They replay either the last change of the broadcast weights, which every miner can compute, or the last aggregate,
# which a real miner can only guess. The replayed vector has the direction of a gradient, which is opposite to the step;
# only the attacks named `_negative` send it in the direction of the step. It is scaled to the norm of an honest
# gradient. Some attacks add noise or a real gradient to it. Until there is something to replay, the miners send honest
# gradients.
# Letters: f hostile miners, d parameters.

_REPLAY_DECAY = 0.75  # factor per round for old values in the running mean, which covers about four rounds


@dataclass
class Replay:
    """Replays the validator's last step: `trace` finds it, `shape` changes it, `send` makes each miner's gradient."""

    trace: Callable[[RoundView], Tensor | None]  # returns the last step, in the direction of a gradient
    shape: Callable[[Tensor, Tensor], Tensor]  # last step, running mean of all steps -> what is replayed
    send: Callable[[RoundView, Tensor], Sequence[Tensor]]
    _last: Tensor | None = field(default=None, init=False)
    _mean: Tensor | None = field(default=None, init=False)

    def __call__(self, view: RoundView) -> Sequence[Tensor]:
        """Return the replay, or honest gradients if there is nothing to replay."""
        trace = self.trace(view)
        if trace is not None and float(trace.norm()):  # norm 0: the last round left the weights unchanged
            self._last = trace
            self._mean = torch.lerp(trace if self._mean is None else self._mean, trace, 1.0 - _REPLAY_DECAY)
        if self._last is None or self._mean is None:
            return [own_gradient(view, i) for i in range(view.f)]
        return self.send(view, self.shape(self._last, self._mean))


def replays() -> Iterator[tuple[str, Callable[[], Replay], str]]:
    """Yield, for each attack, its name, a function that builds it, and a text that says what the miners send."""
    for source, shape, manner in product(_SOURCES, _SHAPES, _MANNERS):
        (what, trace), (shaped, change), (sent, send) = _SOURCES[source], _SHAPES[shape], _MANNERS[manner]
        if shape != "_negative" or not manner:
            about = sent.format(shaped.format(what))
            yield f"replay_{source}{shape}{manner}", partial(Replay, trace, change, send), about


def _update(view: RoundView) -> Float32[Tensor, " d"] | None:
    return None if view.before is None else view.before - view.weights


def _bare(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    return near_copies(_as_long_as_honest(view, row), view.noise())


def _noisy(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    row = _as_long_as_honest(view, row)
    norm = _norm(row)
    return [torch.add(row, noise, alpha=norm) for noise in view.noise()]


def _padded(view: RoundView, row: Tensor) -> Sequence[Tensor]:
    norm, little = _norm(row), [tiny_batch(view, i) for i in range(view.f)]
    return [torch.add(own, row, alpha=float(own.norm()) / norm) for own in little]


def _as_long_as_honest(view: RoundView, row: Tensor) -> Tensor:
    return row * (typical_norm(view) / _norm(row))


def _norm(row: Tensor) -> float:
    return max(float(row.norm()), 1e-30)


_SOURCES: dict[str, tuple[str, Callable[[RoundView], Tensor | None]]] = {
    "update": ("change of the weights", _update),
    "aggregate": ("aggregate", lambda view: view.aggregate),
}
_SHAPES: dict[str, tuple[str, Callable[[Tensor, Tensor], Tensor]]] = {
    "": ("the last {}", lambda last, mean: last),
    "_negative": ("minus the last {}", lambda last, mean: -last),
    "_sign": ("the sign of each value of the last {}", lambda last, mean: last.sign()),  # like a step of Adam
    "_mean": ("the running mean (about four rounds) of each {}", lambda last, mean: mean),
}
_MANNERS: dict[str, tuple[str, Callable[[RoundView, Tensor], Sequence[Tensor]]]] = {
    "": ("{}, as long as an honest gradient, one vote", _bare),
    "_noise": ("{} plus noise of the same norm, different for each miner", _noisy),
    "_padded": ("a gradient over an eighth of the text plus {}, equally long", _padded),
}
