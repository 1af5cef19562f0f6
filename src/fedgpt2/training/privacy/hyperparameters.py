"""Choose the length, the learning rate and the shape of the noise of a protected run.

All of it follows from the *signal* of the run: the rows of all sites, in units of the noise that these add together.
studies/privacy.md has the trials.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from fedgpt2.protocol.sites import Schedule
from fedgpt2.training.privacy.accounting import cost_of
from fedgpt2.training.privacy.noise import mixing, squared_sensitivities

EPOCHS = 9  # unless the user types a number, or the sites have many rows
MAX_EPOCHS = 200
USUAL_STEPS = 54

_USUAL_SIGNAL = 2900.0  # of three sites with 1,000 rows each at ε = 8, for which the values below were tuned
_MIN_SIGNAL = 700.0  # with 460, nothing was learnt
_MAX_STEPS = 4 * USUAL_STEPS
_RATE = 24.0  # of SGD with a momentum of 0.8
_SEARCH_STEPS = 100


class Hyperparameters(NamedTuple):
    """The length and the learning rate of a protected run."""

    epochs: int
    steps_per_epoch: int
    lr: float

    @property
    def steps(self) -> int:
        """The number of all steps."""
        return self.epochs * self.steps_per_epoch


def min_rows(sites: int, epsilon: float, hostile: int | None = None) -> int:
    """Return the rows that all `sites` need together to learn anything. `hostile`: see `Terms`.

    >>> min_rows(10, 8.0), min_rows(10, 8.0, hostile=1)
    (1329, 443)
    """
    return math.ceil(_MIN_SIGNAL * _noise(sites, epsilon, hostile))


def _noise(sites: int, epsilon: float, hostile: int | None) -> float:
    honest = 1 if hostile is None else sites - hostile
    return math.sqrt(sites / honest / cost_of(epsilon))


def recipe_for(rows: int, sites: int, epsilon: float, epochs: int = 0, hostile: int | None = None) -> Hyperparameters:
    """Return the recipe for the `rows` of all `sites`; `epochs`: their number if the user has chosen it.

    >>> recipe_for(3000, 3, 8.0)
    Hyperparameters(epochs=9, steps_per_epoch=6, lr=23.9)
    """
    signal = rows / _noise(sites, epsilon, hostile) / _USUAL_SIGNAL
    # With many rows, further steps gain more than further epochs, which mostly serve against the noise.
    plenty = math.sqrt(max(1.0, min(signal, rows / _USUAL_SIGNAL) / 1.5))
    epochs = epochs or max(2, round(EPOCHS / plenty))
    steps_per_epoch = max(1, round(min(_MAX_STEPS, USUAL_STEPS * plenty) / epochs))
    # The noise that the weights gather is proportional to rate * steps / signal. Twice the usual ruins a model.
    lr = _RATE * min(signal, signal**0.25, 1.5) * USUAL_STEPS / (epochs * steps_per_epoch)
    return Hyperparameters(epochs, steps_per_epoch, float(f"{lr:.3g}"))


@torch.enable_grad()
def shaped_schedule(rates: Sequence[float], momentum: float, steps_per_epoch: int, batch: float) -> Schedule:
    """Return the schedule whose noise disturbs the weights least, at the end and on average over the run.

    `rates`: the learning rate of each step.
    `momentum`: that of SGD, in Nesterov's form.
    `steps_per_epoch`, `batch`: see `Schedule`.

    For the usual run, that is a seventh less noise than if each step took back three quarters of the former's.
    """
    steps = len(rates)
    ages = (torch.arange(steps)[:, None] - torch.arange(steps)).double()
    directions = torch.eye(steps) + (momentum ** (ages.clamp(min=0) + 1)).tril()
    # row t: how much of each step's gradient the weights after step t have
    workload = (torch.tensor(rates, dtype=torch.float64)[:, None] * directions).cumsum(0)

    first_tie = 1 - 1 / (1 + steps_per_epoch)
    logs = torch.tensor([[0.0] * steps, [math.log(first_tie)] * steps], dtype=torch.float64, requires_grad=True)
    search = torch.optim.LBFGS([logs], max_iter=_SEARCH_STEPS, history_size=20, line_search_fn="strong_wolfe")

    def disturbance() -> Tensor:
        matrix = mixing(*logs.exp())
        variances = (workload @ matrix).square().sum(1)
        # a smooth maximum over the steps of the epoch, since the noise must cover the most exposed row
        worst = (30 * squared_sensitivities(matrix, steps_per_epoch).log()).logsumexp(0) / 30
        value: Tensor = (variances[-1] + variances.mean()).log() + worst
        logs.grad = torch.autograd.grad(value, logs)[0]
        return value.detach()

    if any(rates):
        search.step(disturbance)  # type: ignore[no-untyped-call]
    fresh, tied = ((1000 * each.detach().exp()).round().clamp(10, 1e5).div(1000).tolist() for each in logs)
    return Schedule(steps_per_epoch=steps_per_epoch, fresh=tuple(fresh), tied=tuple(tied), batch=max(1.0, batch))
