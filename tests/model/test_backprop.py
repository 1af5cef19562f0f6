"""The written-out backward pass of small models agrees with autograd."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.errors import Reason, Refused, UsageError
from fedgpt2.model.backprop import small_loss
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.loss import mean_loss, window_loss
from fedgpt2.training.gradient.strategy import Exact
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=2, n_head=2, n_embd=32, block_size=16, vocab_size=300)


@pytest.fixture
def model():
    weights = initialise(SHAPE, 1)  # with noise, so that biases and gains matter
    weights.flat.add_(torch.randn(len(weights.flat), generator=torch.Generator().manual_seed(2)), alpha=0.1)
    return GPT2(SHAPE, weights)


def windows(count, length):
    return np.random.default_rng(3).integers(SHAPE.vocab_size, size=(count, length + 1))


def by_autograd(model, text, precision):
    grads = model.weights.empty_like()
    model.bind_grads(grads)
    loss = window_loss(model, DeviceBatch(torch.from_numpy(text)), divisor=text[:, 1:].size, precision=precision)
    loss.backward()
    model.bind_grads(None)
    return float(loss.detach()), grads


@pytest.mark.parametrize(("count", "length"), [(5, 16), (1, 7), (2, 1)])
def test_loss_and_gradient_are_those_of_autograd(model, count, length):
    text, out = windows(count, length), model.weights.empty_like()
    loss, wanted = by_autograd(model, text, "fp32")
    assert model.can_fuse(length)

    result = Exact(2, "fp32")(model, text, out=out, stop=threading.Event())

    assert result.loss == pytest.approx(loss, rel=1e-6)
    assert mean_loss(model, text, micro_batch=2, precision="fp32") == pytest.approx(loss, rel=1e-6)
    torch.testing.assert_close(dict(out.views), dict(wanted.views), rtol=1e-4, atol=1e-6)


def test_each_group_gets_its_own_loss_and_gradient(model):
    text = windows(6, 16).reshape(3, 2, -1)
    grads = torch.zeros(3, len(model.weights.flat))
    losses = model.fused_loss(torch.from_numpy(text), divisor=32, dtype=torch.float32, grads=grads, check=lambda: None)
    for group, loss, gradient in zip(text, losses, grads, strict=True):
        wanted_loss, wanted = by_autograd(model, group, "fp32")
        assert float(loss) == pytest.approx(wanted_loss, rel=1e-6)
        torch.testing.assert_close(gradient, wanted.flat, rtol=1e-4, atol=1e-6)


def test_bf16_is_as_precise_as_autocast(model):
    text, out = windows(8, 16), model.weights.empty_like()
    (_, exact), (_, autocast) = by_autograd(model, text, "fp32"), by_autograd(model, text, "bf16")
    Exact(8, "bf16")(model, text, out=out, stop=threading.Event())
    assert (out.flat - exact.flat).norm() < 1.2 * (autocast.flat - exact.flat).norm()


def test_a_gradient_can_be_cancelled_in_its_backward_pass(model):
    calls = []

    def check():
        calls.append(None)
        if len(calls) > SHAPE.n_layer:
            raise Refused(Reason.CANCELLED)

    tokens, grads = torch.from_numpy(windows(2, 16)), model.weights.empty_like()
    with pytest.raises(Refused):
        small_loss(
            SHAPE, model.weights, tokens[None], divisor=32, dtype=torch.float32, grads=grads.flat[None], check=check
        )
    assert not grads.views["wpe.weight"].any()


def test_windows_beyond_the_context_are_refused(model):
    with pytest.raises(UsageError, match="reads at most 16"):
        mean_loss(model, windows(1, 17), micro_batch=1, precision="fp32")
