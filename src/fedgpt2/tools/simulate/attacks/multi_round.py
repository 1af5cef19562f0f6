"""Attacks that plan over many rounds.

The aggregation counts nearly equal gradients as one; with enough noise, it counts each of them separately.
Letters: h honest gradients, f hostile miners, d parameters.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

import torch
from torch import Tensor

from fedgpt2.tools.simulate.attacks.base import RoundView
from fedgpt2.tools.simulate.attacks.formulas import sign_flip
from fedgpt2.tools.simulate.attacks.gradient_moments import moments
from fedgpt2.tools.simulate.attacks.low_effort import own_gradient
from fedgpt2.tools.simulate.attacks.noise import distinct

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
