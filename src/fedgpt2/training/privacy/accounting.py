"""Convert between ε and the cost of Gaussian mechanisms.

A mechanism whose noise is 1 / μ times its sensitivity is μ-GDP. Its *cost* is μ², and the costs of several mechanisms
add up exactly (Dong, Roth and Su, "Gaussian Differential Privacy", 2019, https://arxiv.org/abs/1905.02383, corollary
3.3). That also holds if later costs are chosen from earlier results (Smith and Thakurta, "Fully Adaptive Composition
for Gaussian Differential Privacy", 2022, https://arxiv.org/abs/2210.17520).
"""

import logging
import math
from functools import cache

from fedgpt2.config.privacy import DELTA

# of a run's cost
COUNT_SHARE = 0.01
SIZE_SHARE = 0.03  # for the sizes from which a site's deadlines follow
STEP_SHARE = 1 - COUNT_SHARE - SIZE_SHARE

COUNTED_FROM = 4  # standard deviations, below which a site declares its count as 0


@cache
def cost_of(epsilon: float) -> float:
    """Return the largest cost that gives (`epsilon`, `DELTA`)-differential privacy. The first call takes seconds.

    >>> round(cost_of(8.0) ** 0.5, 3)
    1.666
    """
    from scipy.optimize import brentq

    if epsilon == math.inf:
        return math.inf
    mu = brentq(lambda mu: _delta(epsilon, mu) - DELTA, 1e-4, 100)
    return float(mu) ** 2 * (1 - 1e-6)  # to be on the safe side of the root


def epsilon_of(cost: float) -> float:
    """Return the ε at `DELTA` of mechanisms whose costs add up to `cost`; infinite beyond 700."""
    from scipy.optimize import brentq

    def excess(epsilon: float) -> float:
        return _delta(epsilon, math.sqrt(cost)) - DELTA

    if not cost or excess(0.0) <= 0:
        return 0.0
    return math.inf if excess(700.0) > 0 else float(brentq(excess, 0.0, 700.0))


def with_dearer_steps(epsilon: float, factor: float, parts: int = 1) -> float:
    """Return the ε of a run at `epsilon` whose steps cost `factor` times as much, for a unit with so many `parts`.

    With shared noise, the factor is the number of honest sites if all but one of them are hostile after all. For a
    person at two sites, it is 4, since the same noise covers both parts.

    >>> round(with_dearer_steps(8.0, 4, parts=2), 1)
    18.9
    """
    return epsilon_of(cost_of(epsilon) * (factor * STEP_SHARE + parts * (1 - STEP_SHARE)))


def count_noise(cost: float) -> float:
    """Return the standard deviation, in units, of the count that a site declares in a run with this `cost`."""
    return 1 / math.sqrt(COUNT_SHARE * cost)


def _delta(epsilon: float, mu: float) -> float:
    # Opacus calls `logging.basicConfig` when it is imported, which does nothing while the root logger has a handler.
    placeholder = logging.NullHandler()
    logging.root.addHandler(placeholder)
    try:
        from opacus.accountants.analysis.gdp import delta_eps_mu
    finally:
        logging.root.removeHandler(placeholder)
    return float(delta_eps_mu(eps=epsilon, mu=mu))
