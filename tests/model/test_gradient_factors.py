"""The factors of single tokens' gradients, against autograd."""

import numpy as np
import pytest
import torch
import torch.nn.functional as F

from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.types import ModelShape

SHAPE = ModelShape(n_layer=3, n_head=2, n_embd=16, block_size=24, vocab_size=211)


@pytest.fixture
def weights():
    """Weights larger than the initial ones, so that every path carries something."""
    state = initialise(SHAPE, 0)
    state.flat.add_(torch.randn(state.flat.shape, generator=torch.Generator().manual_seed(1)), alpha=0.2)
    return state


def text(count):
    return np.random.default_rng(2).integers(0, SHAPE.vocab_size, (count, SHAPE.block_size + 1), np.uint16)


def autograd(weights, windows, chosen):
    """The gradient of the summed loss of the chosen tokens, by name."""
    gradient, tokens = weights.clone(), torch.from_numpy(windows.astype(np.int64))
    gradient.flat.zero_()
    model = GPT2(SHAPE, weights).bind(weights, gradient)
    losses = F.cross_entropy(model.logits(model(tokens[:, :-1])).mT, tokens[:, 1:], reduction="none")
    losses[torch.from_numpy(chosen)].sum().backward()
    return gradient.views


def assert_sum_to(factors, gradient):
    for name, (read, error) in factors.items():
        assert (read.T @ error - gradient[name]).norm() <= 1e-4 * gradient[name].norm(), name


@pytest.mark.parametrize("layer", range(SHAPE.n_layer))
@pytest.mark.parametrize("count", [1, 50])  # 50 windows take two passes
def test_the_outer_products_of_all_tokens_sum_to_the_gradient(weights, layer, count):
    windows, chosen = text(count), np.ones((count, SHAPE.block_size), dtype=np.bool_)
    factors = token_factors(
        GPT2(SHAPE, weights).bind(weights), windows, chosen, SHAPE.spec().names("matrix", layer=layer)
    )
    assert tuple(factors) == SHAPE.spec().names("matrix", layer=layer)
    assert_sum_to(factors, autograd(weights, windows, chosen))


@pytest.mark.parametrize("seed", range(4))
def test_only_the_loss_of_the_chosen_tokens_counts(weights, seed):
    """After the last attention, no token has an effect on another; so there the chosen ones make the whole gradient."""
    windows, chosen = text(6), np.random.default_rng(seed).random((6, SHAPE.block_size)) < 0.2
    chosen[seed], chosen[:, -seed - 1 :] = False, False
    names = SHAPE.spec().names("matrix", layer=SHAPE.n_layer - 1)[1:]
    factors = token_factors(GPT2(SHAPE, weights).bind(weights), windows, chosen, names)
    assert {len(part) for pair in factors.values() for part in pair} == {chosen.sum()}
    assert_sum_to(factors, autograd(weights, windows, chosen))


def test_the_model_is_left_as_it_was(weights):
    model, before = GPT2(SHAPE, weights).bind(weights), weights.flat.clone()
    token_factors(model, text(2), np.ones((2, SHAPE.block_size), dtype=np.bool_), SHAPE.spec().names("matrix", layer=0))
    assert torch.equal(weights.flat, before)
    assert all(parameter.grad is None for parameter in model.parameters())
    assert not model(torch.zeros(1, 4, dtype=torch.int64)).requires_grad
