"""The accountant agrees with a numerical one, and the noise of any schedule covers what a row can change."""

import itertools
import math

import pytest
import torch
from opacus.accountants import PRVAccountant

from fedgpt2.config.privacy import DELTA
from fedgpt2.protocol.sites import Schedule
from fedgpt2.training.privacy.accounting import cost_of, epsilon_of
from fedgpt2.training.privacy.hyperparameters import shaped_schedule
from fedgpt2.training.privacy.noise import gaussian, mixing, spent_share, standard_deviation


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:Optimal order", "ignore:divide by zero")
@pytest.mark.parametrize("epsilon", [1.0, 3.0, 8.0])
def test_a_numerical_accountant_gives_the_same_epsilon(epsilon):
    accountant = PRVAccountant()
    accountant.history = [(math.sqrt(4 / cost_of(epsilon)), 1.0, 4)]
    assert accountant.get_epsilon(DELTA) == pytest.approx(epsilon, abs=0.02)


def test_two_runs_and_four_cost_what_their_composition_does():
    assert [epsilon_of(runs * cost_of(8.0)) for runs in (0, 1, 2, 4)] == pytest.approx([0, 8, 12.25, 19.1], abs=0.05)


def test_the_noise_is_standard_normal_and_differs_with_every_bit_of_key_and_label():
    values = gaussian(bytes(32), "a", 200_000)
    moments = [float((values**power).mean()) for power in (1, 2, 3, 4)]
    assert moments == pytest.approx([0, 1, 0, 3], abs=0.06)
    for other in (gaussian(bytes(31) + b"\1", "a", 200_000), gaussian(bytes(32), "b", 200_000)):
        assert abs(torch.cosine_similarity(values, other, 0)) < 0.01


@pytest.mark.parametrize("seed", range(5))
@pytest.mark.parametrize("epochs", [1, 3, 4])
def test_the_noise_of_any_schedule_covers_any_gradients_of_a_row_in_its_first_epochs(seed, epochs):
    draw = torch.Generator().manual_seed(seed)
    fresh, tied = 0.1 + 2 * torch.rand(2, 12, generator=draw, dtype=torch.float64)
    schedule = Schedule(steps_per_epoch=3, fresh=tuple(fresh.tolist()), tied=tuple(tied.tolist()), batch=1.0)
    noise = standard_deviation(schedule, cost=2.0) * mixing(fresh, tied)
    costs = []
    for place, signs in itertools.product(range(3), itertools.product((-1.0, 1.0), repeat=epochs)):
        change = torch.zeros(12, dtype=torch.float64)
        change[place : 3 * epochs : 3] = torch.tensor(signs)
        costs.append(float(change @ torch.linalg.solve(noise @ noise.T, change)))
    assert max(costs) == pytest.approx(2.0 * spent_share(schedule, epochs))
    assert spent_share(schedule, 4) == 1


def test_the_shaped_noise_leaves_less_in_the_weights_than_a_constant_tie():
    def gathered(schedule):
        noise = standard_deviation(schedule, 1.0) * mixing(*torch.tensor([schedule.fresh, schedule.tied]).double())
        variances = noise.cumsum(0).square().sum(1)
        return float(variances[-1] + variances.mean())

    constant = [Schedule(steps_per_epoch=4, fresh=(1.0,) * 20, tied=(tie,) * 20, batch=1.0) for tie in (0, 0.6, 0.8)]
    assert gathered(shaped_schedule([1.0] * 20, 0.0, 4, 1.0)) < 0.9 * min(map(gathered, constant))
