"""Local steps: what a miner sends is the change of the weights by its own training."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.compat.algorithms.local_steps import train
from fedgpt2.config import Gradient, Optimizer
from fedgpt2.errors import Reason, Refused
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.protocol.messages import LocalSteps
from fedgpt2.training.algorithms.base import Work
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.training.optim.server import ServerOptimizer
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=16, block_size=16, vocab_size=67)
WINDOWS = np.random.default_rng(0).integers(0, 67, (6, 13)).astype(np.uint16)
EXACT = Exact.build(Gradient(precision="fp32"), torch.device("cpu"))


@pytest.fixture
def model():
    return GPT2(SHAPE, initialise(SHAPE, 1))


def change(model, steps, lr, optimizer, stop=None):
    out, plan = model.weights.empty_like(), LocalSteps(steps=steps, lr=lr)
    return train(plan, Work(model, Batch(WINDOWS), EXACT, out, stop or threading.Event(), optimizer)), out


def sgd(model):
    return ServerOptimizer(Optimizer("sgd", momentum=0.0, clip=0.0), model.weights.clone(), model.shape.spec())


def test_one_step_of_gradient_descent_sends_the_gradient(model):
    gradient = model.weights.empty_like()
    exact = EXACT(model, WINDOWS, out=gradient, stop=threading.Event())
    loss, out = change(model, 1, 0.5, sgd(model))
    assert loss == exact.loss
    torch.testing.assert_close(out.flat, 0.5 * gradient.flat, rtol=1e-4, atol=1e-7)


@pytest.mark.parametrize(("steps", "parts"), [(3, 3), (50, 6)])
def test_steps_follow_each_other_on_equal_parts_of_the_text(model, steps, parts):
    before, after = model.weights.clone(), GPT2(SHAPE, model.weights.clone())
    _, out = change(model, steps, 0.1, sgd(model))
    assert torch.equal(model.weights.flat, before.flat)
    for part in np.split(WINDOWS, parts):
        gradient = after.weights.empty_like()
        EXACT(after, part, out=gradient, stop=threading.Event())
        after.weights.flat.sub_(gradient.flat, alpha=0.1)
    torch.testing.assert_close(out.flat, before.flat - after.weights.flat, rtol=1e-4, atol=1e-6)


def test_a_stop_ends_the_training(model):
    stop, before = threading.Event(), model.weights
    stop.set()
    with pytest.raises(Refused) as caught:
        change(model, 2, 0.1, sgd(model), stop)
    assert caught.value.reason is Reason.CANCELLED
    assert model.weights is before


def test_weights_that_are_not_finite_are_refused(model):
    """The validator chooses the learning rate. Encoded, such values would stay in the miner's residual for good."""
    with pytest.raises(Refused, match="learning rate") as refusal:
        change(model, 1, 3e38, ServerOptimizer(Optimizer("adamw", clip=0.0), model.weights.clone(), model.shape.spec()))
    assert refusal.value.reason is Reason.NON_FINITE
