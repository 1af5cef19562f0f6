"""Simulated miners of a small model share passes, and still each get their own gradient."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.tools.simulate.batched import Batched
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=64, vocab_size=300)
ORDERS = [
    np.random.default_rng(i).integers(300, size=(n, 65), dtype=np.uint16) for i, n in enumerate([8] * 6 + [3, 40])
]


class Counting(GPT2):
    passes = 0

    def fused_loss(self, *args, **kwargs):
        self.passes += 1
        return super().fused_loss(*args, **kwargs)


def gradient(strategy, model, windows):
    out = model.weights.empty_like()
    result = strategy(model, windows, out=out, stop=threading.Event())
    return result.loss, result.tokens, out.flat


@pytest.fixture
def model():
    return Counting(SHAPE, initialise(SHAPE, 1))


def test_orders_of_one_size_share_passes(model):
    exact = Exact(64, "fp32")
    batched = Batched(exact)
    batched.expect(model.weights.flat, ORDERS)
    found = [gradient(batched, model, windows) for windows in ORDERS]
    assert model.passes == 4  # six orders, the short one, and the long one in two
    torch.testing.assert_close(found, [gradient(exact, model, windows) for windows in ORDERS], rtol=1e-4, atol=1e-6)


def test_other_weights_get_their_own_gradient(model):
    exact = Exact(8, "fp32")
    batched = Batched(exact)
    batched.expect(model.weights.flat, ORDERS)
    gradient(batched, model, ORDERS[0])
    model.bind(initialise(SHAPE, 2))
    assert torch.equal(gradient(batched, model, ORDERS[1])[2], gradient(exact, model, ORDERS[1])[2])
