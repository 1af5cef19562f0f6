"""Choose the length, the learning rate and the shape of the noise of a protected run.

All of it follows from the *signal* of the run: the rows of all sites, in units of the noise that these add together.
studies/privacy.md has the trials.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

import blake3
import numpy as np
import torch
from jaxtyping import Float64
from torch import Tensor

from fedgpt2.protocol.sites import Schedule
from fedgpt2.training.privacy.accounting import cost_of, count_noise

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


def is_next_to_none(rows: int, epsilon: float) -> bool:
    """Whether a noised count of `rows` may well be that of none."""
    return rows < 4 * count_noise(epsilon)


def min_rows(sites: int, epsilon: float) -> int:
    """Return the rows that all `sites` need together to learn anything."""
    return math.ceil(_MIN_SIGNAL * math.sqrt(sites / cost_of(epsilon)))


def recipe_for(rows: int, sites: int, epsilon: float, epochs: int = 0) -> Hyperparameters:
    """Return the recipe for the `rows` of all `sites`; `epochs`: their number if the user has chosen it.

    >>> recipe_for(3000, 3, 8.0)
    Hyperparameters(epochs=9, steps_per_epoch=6, lr=23.9)
    """
    signal = rows * math.sqrt(cost_of(epsilon) / sites) / _USUAL_SIGNAL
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


# --- The noise of a protected run, which is tied from step to step.
# Step t adds `fresh[t] * z[t] - tied[t] * z[t - 1]`, where the z are independent Gaussian vectors. So each step takes
# back most of the noise of the step before it, and a linear optimizer accumulates little. In matrices, the gradients G
# get the noise N Z, which gives as much away as C G + Z with C = N⁻¹ (Choquette-Choo et al., "Multi-Epoch Matrix
# Factorization Mechanisms for Private Machine Learning", 2022, https://arxiv.org/abs/2211.06530). That also holds if
# the host chooses the weights of each step from the earlier answers (Denisov et al., 2022,
# https://arxiv.org/abs/2202.08312, theorem 2.1). Nothing relies on the host not knowing which rows a step has.
# Letters: s steps.

_GRID = 2.0**-12  # of a standard deviation


def gaussian(key: bytes, label: str, count: int) -> Float64[Tensor, " n"]:
    """Return `count` standard normal values that follow from a secret `key` of 32 bytes, and differ for each `label`.

    They come from BLAKE3's keyed output. torch's generators keep only 32 bits of a seed, and can be predicted.
    """
    words = np.frombuffer(blake3.blake3(label.encode(), key=key).digest(8 * count), "<u8")
    uniform = ((words >> np.uint64(12)) + 0.5) * 2.0**-52
    values: Tensor = torch.special.ndtri(torch.from_numpy(uniform))
    return values


def mixing(fresh: Float64[Tensor, " s"], tied: Float64[Tensor, " s"]) -> Float64[Tensor, "s s"]:
    """Return the matrix N that turns independent noise into that of the steps. `tied[0]` has no effect."""
    return torch.diag(fresh) - torch.diag(tied[1:], -1)


def squared_sensitivities(
    matrix: Float64[Tensor, "s s"], steps_per_epoch: int, used: int | None = None
) -> Float64[Tensor, " steps_per_epoch"]:
    """Return the most that a row can add to |C G|², for each step of the epoch that the row may have.

    `matrix`: from `mixing`. The row has the same step in every epoch, and a gradient with a norm of at most 1. Its
    gradients g give the sum of (CᵀC)[i, j] g[i]·g[j] over its steps i and j, and no such product exceeds 1.
    `used`: the row has no gradient after so many epochs. The later steps still count, because they take back noise.
    """
    identity = torch.eye(len(matrix), dtype=matrix.dtype)
    strategy = torch.linalg.solve_triangular(matrix, identity, upper=False)
    epochs = len(matrix) // steps_per_epoch
    gram = (strategy.T @ strategy).abs().view(epochs, steps_per_epoch, epochs, steps_per_epoch)
    sums: Tensor = gram[:used, :, :used].sum((0, 2)).diagonal()
    return sums


def standard_deviation(schedule: Schedule, cost: float) -> float:
    """Return that of the z with which all steps of `schedule` together have this `cost` (μ²); it may not be finite."""
    return math.sqrt(_squared_sensitivity(schedule, schedule.epochs) / cost)


def spent_share(schedule: Schedule, epochs: int) -> float:
    """Return the share of a run's cost that a row has if it takes part in only so many first `epochs`."""
    return _squared_sensitivity(schedule, epochs) / _squared_sensitivity(schedule, schedule.epochs)


def _squared_sensitivity(schedule: Schedule, epochs: int) -> float:
    matrix = mixing(*torch.tensor([schedule.fresh, schedule.tied], dtype=torch.float64))
    return float(squared_sensitivities(matrix, schedule.steps_per_epoch, epochs).max())


def noised(
    total: Float64[Tensor, "o r"], key: bytes, name: str, *, step: int, schedule: Schedule, deviation: float
) -> Float64[Tensor, "o r"]:
    """Return a sum of clipped gradients with its noise.

    `total`: the sum for the tensor `name`, on the CPU.
    `key`: the site's secret for this run.
    `step`: counted from 1. The noise depends on no earlier answer, so a host gains nothing by skipping steps.
    `deviation`: see `standard_deviation`.
    """
    noise = schedule.fresh[step - 1] * gaussian(key, f"noise {step} {name}", total.numel())
    if step > 1:
        noise.sub_(gaussian(key, f"noise {step - 1} {name}", total.numel()), alpha=schedule.tied[step - 1])
    values = noise.view_as(total).mul_(deviation).add_(total)
    # The last bits of a sum of floats can show its terms (Mironov, "On Significance of the Least Significant Bits").
    grid = _GRID * deviation * schedule.fresh[step - 1]
    return values.div_(grid).round_().mul_(grid).add_(0.0)  # which turns -0.0 into 0.0
