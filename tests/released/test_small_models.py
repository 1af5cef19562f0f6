"""The released functions for small models give the usual loss and gradient."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.compat.small_models import Batched, small_loss
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=32, block_size=16, vocab_size=300)
GROUPS = np.random.default_rng(3).integers(300, size=(3, 2, 17))


def computed(strategy, weights, windows):
    out = weights.empty_like()
    result = strategy(GPT2(SHAPE, weights), windows, out=out, stop=threading.Event())
    return result.loss, out.flat


def test_each_group_gets_its_own_loss_and_adds_its_gradient():
    weights = initialise(SHAPE, 1)
    grads = torch.ones(3, len(weights.flat))
    settings = {"divisor": 32, "dtype": torch.float32, "check": lambda: None}
    with torch.no_grad():
        losses = small_loss(SHAPE, weights, torch.from_numpy(GROUPS), grads=grads, **settings)

    torch.testing.assert_close(
        GPT2(SHAPE, weights).fused_loss(torch.from_numpy(GROUPS), grads=None, **settings), losses
    )
    for group, loss, gradient in zip(GROUPS, losses, grads, strict=True):
        wanted_loss, wanted = computed(Exact(2, "fp32"), weights, group)
        assert float(loss) == pytest.approx(wanted_loss)
        torch.testing.assert_close(gradient, 1 + wanted)


def test_expected_orders_get_the_usual_gradient():
    weights = initialise(SHAPE, 1)
    exact = Exact(2, "fp32")
    batched = Batched(exact)
    batched.expect(weights.flat, GROUPS)
    torch.testing.assert_close(computed(batched, weights, GROUPS[1]), computed(exact, weights, GROUPS[1]))
