"""The noise of a protected run, which is tied from step to step.

Step t adds `fresh[t] * z[t] - tied[t] * z[t - 1]`, where the z are independent Gaussian vectors. So each step takes
back most of the noise of the step before it, and a linear optimizer accumulates little. In matrices, the gradients G
get the noise N Z, which gives as much away as C G + Z with C = N⁻¹ (Choquette-Choo et al., "Multi-Epoch Matrix
Factorization Mechanisms for Private Machine Learning", 2022, https://arxiv.org/abs/2211.06530). That also holds if
the host chooses the weights of each step from the earlier answers (Denisov et al., 2022,
https://arxiv.org/abs/2202.08312, theorem 2.1). Nothing relies on the host not knowing which units a step has.
Letters: s steps.
"""

import math

import blake3
import numpy as np
import torch
from jaxtyping import Float64
from torch import Tensor

from fedgpt2.protocol.sites import Schedule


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
    """Return the most that a unit can add to |C G|², for each step of the epoch that the unit may have.

    `matrix`: from `mixing`. The unit has the same step in every epoch, and a gradient with a norm of at most 1. Its
    gradients g give the sum of (CᵀC)[i, j] g[i]·g[j] over its steps i and j, and no such product exceeds 1.
    `used`: the unit has no gradient after so many epochs. The later steps still count, because they take back noise.
    """
    identity = torch.eye(len(matrix), dtype=matrix.dtype)
    strategy = torch.linalg.solve_triangular(matrix, identity, upper=False)
    epochs = len(matrix) // steps_per_epoch
    gram = (strategy.T @ strategy).abs().view(epochs, steps_per_epoch, epochs, steps_per_epoch)
    sums: Tensor = gram[:used, :, :used].sum((0, 2)).diagonal()
    return sums


def standard_deviation(schedule: Schedule, cost: float, honest: int = 1) -> float:
    """Return that of the z with which all steps of `schedule` together have this `cost` (μ²); it may not be finite.

    `honest`: the number of sites that add such noise, if only the sum of their answers can be read.
    """
    return math.sqrt(_squared_sensitivity(schedule, schedule.epochs) / cost / honest)


def grid(schedule: Schedule, step: int, deviation: float) -> float:
    """Return the distance between two values that the answer for `step` can have."""
    return deviation * schedule.fresh[step - 1] / schedule.levels


def spent_share(schedule: Schedule, epochs: int) -> float:
    """Return the share of a run's cost that a unit has if it takes part in only so many first `epochs`."""
    return _squared_sensitivity(schedule, epochs) / _squared_sensitivity(schedule, schedule.epochs)


def _squared_sensitivity(schedule: Schedule, epochs: int) -> float:
    matrix = mixing(*torch.tensor([schedule.fresh, schedule.tied], dtype=torch.float64))
    return float(squared_sensitivities(matrix, schedule.steps_per_epoch, epochs).max())


def noised(
    total: Float64[Tensor, "o r"], key: bytes, name: str, *, step: int, schedule: Schedule, deviation: float
) -> Float64[Tensor, "o r"]:
    """Return a sum of clipped gradients with its noise, as whole multiples of `grid`.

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
    return values.div_(grid(schedule, step, deviation)).round_().add_(0.0)  # which turns -0.0 into 0.0
