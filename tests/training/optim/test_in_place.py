"""A step in place equals a prepared one."""

import pytest
import torch

from fedgpt2.config import Model, Optimizer
from fedgpt2.model.network import random_weights
from fedgpt2.training.optim.flat_optimizer import FlatOptimizer
from fedgpt2.training.optim.optimizers import OPTIMIZERS


@pytest.mark.slow
@pytest.mark.parametrize("name", OPTIMIZERS.names)
def test_weights_and_state_are_those_of_prepared_steps(name):
    shape = Model("2x2x4x8").shape
    in_place = FlatOptimizer(Optimizer(name), random_weights(shape, 0), shape.spec())
    prepared = FlatOptimizer(Optimizer(name), random_weights(shape, 0), shape.spec())
    for seed in (1, 2, 3):
        gradient = random_weights(shape, seed)
        in_place.update(gradient, 0.05)
        prepared.prepare(gradient)
        prepared.step(0.05)
    torch.testing.assert_close(in_place.weights.flat, prepared.weights.flat, rtol=1e-6, atol=1e-7)
    torch.testing.assert_close(in_place.tensors(), prepared.tensors())
    assert in_place.steps == prepared.steps
