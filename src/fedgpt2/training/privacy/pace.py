"""How long a site may take for its work, from noised figures and its speed on made-up rows. Blocking.

Nothing here sees a unit, so a wrong estimate costs time or a missed deadline, but no budget.
"""

import math
import time
from dataclasses import dataclass, field
from statistics import NormalDist
from typing import NamedTuple

import numpy as np

from fedgpt2.data.packing.examples import Example
from fedgpt2.errors import SetupError
from fedgpt2.model.network import Network
from fedgpt2.model.output_head import Check
from fedgpt2.training.privacy.clipping import Clipper
from fedgpt2.training.privacy.sizes import EDGES, Sizes

_CERTAIN = 4.5  # standard deviations above which a cell is no noise; a false one could multiply the deadline
_LIKELY = 1.5  # the same for the neighbour of such a cell
_SPREAD = 0.2  # of the logarithm of the rows' lengths
_MARGIN = 1.1  # for the errors of the estimate and of the machine's speed
_FULLEST = 1.6  # times √n: about the most by which a step exceeds its mean of n units
_FORWARD = 0.4  # the time for a unit's loss, as a share of that for its gradient
_TRIALS = 2
_LEAST_WEIGHT = 0.05  # below which the sizes are only noise
_LEAST_SECONDS = 0.005  # in which the system may run something else
_READING_SECONDS = 0.3, 0.001  # for any data set, and for each unit


class _Mean(NamedTuple):
    """The number of a site's units that train, and the size of a mean one."""

    units: float
    rows: float
    tokens: float
    targets: float


_UNSEEN = _Mean(units=100, rows=1, tokens=64, targets=32)  # of a site whose sizes do not show through the noise


def reading_seconds(units: int) -> float:
    """Return the time in which a site renders and tokenises about so many short `units`."""
    return _READING_SECONDS[0] + _READING_SECONDS[1] * units


@dataclass
class Pace:
    """Computes made-up rows in the way in which a site computes its own."""

    clipper: Clipper
    _trials: list[float] = field(default_factory=list)  # the seconds of made-up steps

    def try_out(self, model: Network, check: Check) -> None:
        """Raise SetupError unless a made-up row has a gradient at the model's weights."""
        if faults := self.clipper.sum(model, [[_made_up(model, min(8, self.clipper.longest), 2)]], check).faults:
            raise SetupError(
                f"this site stops before it spends more of its budget, since even a made-up row fails at the run's "
                f"weights: {faults[0]}; if the run has diverged, its host must begin anew with a lower --optimizer.lr"
            )

    def seconds(self, model: Network, sizes: Sizes, steps_per_epoch: int, check: Check, *, has_loss: bool) -> float:
        """Return the time for any step. `has_loss`: whether it also measures the held-out units."""
        mean = _mean_of(sizes)
        units = max(1, round(mean.units / steps_per_epoch))
        if len(self._trials) < _TRIALS:
            step = self._made_up_step(model, mean, units)
            began = time.monotonic()
            self.clipper.sum(model, step, check)
            self._trials.append(time.monotonic() - began)
        bare = min(self._trials)  # the first may have set up kernels, and either may have stalled
        held_out = max(0.0, sizes.cells[-1]) / max(_LEAST_WEIGHT, sizes.weight) if has_loss else 0.0
        return _LEAST_SECONDS + bare * (_MARGIN + _FULLEST / math.sqrt(units) + _FORWARD * held_out / units)

    def _made_up_step(self, model: Network, mean: _Mean, units: int) -> list[list[Example]]:
        count = max(units, round(units * mean.rows))
        factors = np.exp([_SPREAD * NormalDist().inv_cdf((number + 0.5) / count) for number in range(count)])
        lengths = (factors / factors.mean() * mean.tokens * units / count).round().clip(1, self.clipper.longest)
        rows = [_made_up(model, int(each), round(each * mean.targets / mean.tokens)) for each in lengths]
        return [rows[number::units] for number in range(units)]


def _mean_of(sizes: Sizes) -> _Mean:
    histograms = np.reshape(sizes.cells[:-1], (-1, len(EDGES)))
    is_certain = histograms > _CERTAIN * sizes.deviation
    beside = np.pad(is_certain, ((0, 0), (1, 1)))
    is_likely = (beside[:, :-2] | beside[:, 2:]) & (histograms > _LIKELY * sizes.deviation)
    kept = histograms * (is_certain | is_likely)
    counts = kept.sum(1)
    units = min(_CERTAIN * sizes.deviation, _UNSEEN.units)
    if counts.any():
        units = counts[counts > 0].mean() / max(_LEAST_WEIGHT, sizes.weight)
    means = (each @ EDGES / each.sum() if each.any() else guess for each, guess in zip(kept, _UNSEEN[1:], strict=True))
    return _Mean(units, *means)


def _made_up(model: Network, tokens: int, targets: int) -> Example:
    ids = np.random.default_rng(tokens).integers(model.shape.vocab_size, size=tokens + 1, dtype=np.uint32)
    return Example(ids, np.arange(tokens + 1) > tokens - min(tokens, max(1, targets)))
