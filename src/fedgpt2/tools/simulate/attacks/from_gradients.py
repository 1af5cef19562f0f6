"""Attacks that send combinations of the honest gradients of the round.

The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.

Letters: h honest gradients, f hostile miners, d parameters.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.tools.simulate.attacks import formulas
from fedgpt2.tools.simulate.attacks.base import Attack, RoundView
from fedgpt2.tools.simulate.attacks.noise import distinct
from fedgpt2.tools.simulate.attacks.rule_probe import probe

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
