"""Attack formulas of the literature. Each computes a hostile gradient from the honest gradients of a round.

Letters: h honest gradients, f hostile miners, n = h + f, d parameters. `mean` and `std` are the mean and the standard
deviation of the honest gradients, separately for each parameter.
"""

from collections.abc import Callable, Mapping
from statistics import NormalDist

import numpy as np
import torch
from jaxtyping import Float32
from torch import Tensor

from fedgpt2.tools.simulate.attacks.gradient_moments import moments

_COARSE = 0.6  # fraction of a search's trials that are spread over the whole range; the others refine the best one
_HALVINGS = 20  # steps of a bisection, for a precision of six digits
_MARGIN = 1e-5  # relative rounding error of a distance


def minus_mean(honest: Float32[Tensor, "h d"], f: int) -> Float32[Tensor, " d"]:
    """Return the negative mean of the honest gradients.

    Li, Xu, Chen, Giannakis, Ling, "RSA: Byzantine-Robust Stochastic Aggregation", 2019, arXiv 1811.03761.
    """
    return -honest.mean(0)


def sign_flip(honest: Float32[Tensor, "h d"], f: int) -> Float32[Tensor, " d"]:
    """Return the honest mean times -(h / f + 1), which reverses the mean of all gradients, honest and hostile.

    (`minus_mean` only shortens the mean of all gradients, which does not change the steps of Adam.)
    """
    return ipm(honest, f, strength=len(honest) / f + 1.0)


def ipm(honest: Float32[Tensor, "h d"], f: int, strength: float = 0.5) -> Float32[Tensor, " d"]:
    """Inner product manipulation: return the mean of the honest gradients times -`strength`.

    Rules that exclude distant gradients accept it with a low strength (0.1, 0.5); a high one (100) reverses a mean.
    Xie, Koyejo, Gupta, "Fall of Empires: Breaking Byzantine-tolerant SGD by Inner Product Manipulation", 2019,
    arXiv 1903.03936.
    """
    return honest.mean(0) * -strength


def alie(honest: Float32[Tensor, "h d"], f: int, strength: float | None = None) -> Float32[Tensor, " d"]:
    """Return mean + strength * std of the honest gradients; the strength may be negative.

    Baruch, Baruch, Goldberg, "A Little Is Enough: Circumventing Defenses For Distributed Learning", 2019,
    arXiv 1902.06156. The default strength is the paper's z_max: the quantile of a normal variable at
    (n - f - s) / (n - f), where s = floor(n / 2 + 1) - f is the number of honest miners that the hostile ones need for
    a majority.
    """
    stats = moments(honest)
    return stats.mean + (z_max(len(honest), f) if strength is None else strength) * stats.std


def min_max(honest: Float32[Tensor, "h d"], f: int) -> Float32[Tensor, " d"]:
    """Return mean - gamma * std of the honest gradients, with the largest gamma that keeps it close to them.

    That is: its distance from each honest gradient is at most the largest distance between two honest gradients.

    Shejwalkar, Houmansadr, "Manipulating the Byzantine: Optimizing Model Poisoning Attacks and Defenses for Federated
    Learning", NDSS 2021 (AGR-agnostic, inverse standard deviation).
    """
    stats = moments(honest)
    limit = float(stats.honest.distances().max()) * (1.0 - _MARGIN)
    low, high = 0.0, 2.0 * limit / max(float(stats.std.norm()), torch.finfo(torch.float32).tiny)
    each = np.eye(stats.h, stats.mixtures.m)
    for _ in range(_HALVINGS):
        middle = (low + high) / 2
        reaches = stats.mixtures.mixed(each - stats.point(1.0, -middle)).norms().max() <= limit
        low, high = (middle, high) if reaches else (low, middle)
    return stats.mean - low * stats.std


def mimic(honest: Float32[Tensor, "h d"], f: int) -> Float32[Tensor, " d"]:
    """Return the most extreme honest gradient along the direction in which honest gradients differ most.

    Karimireddy, He, Jaggi, "Byzantine-Robust Learning on Heterogeneous Datasets via Bucketing", 2022,
    arXiv 2006.09365; here the direction is exact instead of estimated over rounds.
    """
    h = len(honest)
    _, directions = np.linalg.eigh(moments(honest).mixtures.inner[1 : h + 1, 1 : h + 1])
    return honest[int(np.abs(directions[:, -1]).argmax())]


def spike(honest: Float32[Tensor, "h d"], f: int) -> Float32[Tensor, " d"]:
    """Return a gradient of typical norm with a single value: minus the largest value of the honest mean, but longer.

    The norm alone does not show that one weight would change more than a million do otherwise.
    """
    mean, norms = honest.mean(0), torch.linalg.vector_norm(honest, dim=1)
    out, at = torch.zeros_like(mean), int(mean.abs().argmax())
    out[at] = -torch.sign(mean[at]) * norms.median()
    return out


def z_max(h: int, f: int) -> float:
    """Return the default strength of `alie` (formula: see there) for `h` honest and `f` hostile miners."""
    n = h + f
    supporters = n // 2 + 1 - f
    share = min(max((h - supporters) / h, 1e-3), 1 - 1e-3)
    return NormalDist().inv_cdf(share)


def search(damage: Callable[[float], float], evaluations: int, between: tuple[float, float]) -> tuple[float, float]:
    """Search for the strength that does the most damage, with `evaluations` trials; returns damage and strength.

    The first trials are spaced logarithmically over the range `between`; the others refine the best one. If several
    strengths do equal damage, as with rules that clip, the lowest is returned.
    """
    coarse = max(2, round(_COARSE * evaluations))
    step = (between[1] / between[0]) ** (1.0 / (coarse - 1))
    tried = {x: damage(x) for x in (between[0] * step**i for i in range(coarse))}
    while len(tried) < evaluations:
        best, step = _worst(tried), step**0.5
        for x in (best * step, best / step)[: evaluations - len(tried)]:
            tried[x] = damage(x)
    x = _worst(tried)
    return tried[x], x


def _worst(tried: Mapping[float, float]) -> float:
    most = max(tried.values())
    return min(x for x, done in tried.items() if done >= most * (1.0 - _MARGIN))
