"""Each family computes what transformers does, and is written back as it was read."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.api.language_model import open_any
from fedgpt2.config import Model
from fedgpt2.config.model import preset_of
from fedgpt2.errors import Refused
from fedgpt2.model.families.known.options import FAMILIES
from fedgpt2.model.generation import generate
from fedgpt2.model.gradient_factors import token_factors
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.pretrained.export import write_model
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.types import ARCHITECTURES
from tests.model.families.models import CONTEXT, MODELS, in_transformers

WINDOWS = np.random.default_rng(0).integers(0, 257, (2, CONTEXT + 1))
WINDOWS[0, 3] = 0  # Gemma's padding, whose row gets no gradient from being read


@pytest.fixture(scope="module", params=MODELS)
def pair(request, saved):
    """A model, here and in transformers."""
    folder = saved(request.param)
    return open_any(folder), in_transformers(folder)


def gradient_of(network, precision="fp32", stop=None):
    gradient = network.weights.empty_like()
    result = Exact(2, precision)(network, WINDOWS, out=gradient, stop=stop or threading.Event())
    return result.loss, gradient


def test_every_family_that_a_miner_builds_is_tested():
    assert {model["model_type"] for model in MODELS.values()} == set(FAMILIES)
    assert set(ARCHITECTURES.names) == {*FAMILIES, "gpt2", "transformers", "lora", "qlora"}


@pytest.mark.slow
def test_loss_and_gradient_are_those_of_transformers(pair):
    ours, theirs = pair
    tokens = torch.from_numpy(WINDOWS)
    expected = torch.nn.functional.cross_entropy(theirs(tokens[:, :-1]).logits.flatten(0, 1), tokens[:, 1:].flatten())
    expected.backward()
    loss, gradient = gradient_of(ours.network)
    assert loss == pytest.approx(expected.item(), rel=1e-6)
    for name, parameter in theirs.named_parameters():
        torch.testing.assert_close(gradient.views[name], parameter.grad, atol=2e-6, rtol=1e-4)


@pytest.mark.slow
def test_the_gradient_in_bf16_is_near_that_in_fp32(pair):
    (_, exact), (_, rounded) = (gradient_of(pair[0].network, precision) for precision in ("fp32", "bf16"))
    assert 0 < (rounded.flat - exact.flat).norm() < 0.05 * exact.flat.norm()


def test_a_gradient_can_be_cancelled(pair):
    stop = threading.Event()
    with pair[0].network.model.layers[0].register_forward_hook(lambda *_: stop.set()), pytest.raises(Refused):
        gradient_of(pair[0].network, stop=stop)


@pytest.mark.slow
def test_the_factors_of_an_audit_give_the_gradient(pair):
    network = pair[0].network
    _, gradient = gradient_of(network)
    factors = token_factors(network, WINDOWS, np.ones((2, CONTEXT), np.bool_), network.shape.spec().names("matrix"))
    assert len(factors) == (8 if network.shape.architecture == "phi3" else 14)
    for name, (rows, columns) in factors.items():
        torch.testing.assert_close(rows.T @ columns / (2 * CONTEXT), gradient.views[name], atol=2e-6, rtol=1e-3)


@pytest.mark.slow
def test_it_writes_as_transformers_does(pair):
    ours, theirs = pair
    prompt = torch.from_numpy(WINDOWS[0, :9])
    written = [*generate(ours.network, prompt, 12, temperature=0.0, generator=torch.Generator())]
    expected = theirs(torch.tensor([[*prompt, *written]])).logits[0, 8:-1].argmax(-1)
    assert written == expected.tolist()


@pytest.mark.slow
def test_transformers_computes_the_same_with_what_is_written_back(pair, tmp_path):
    ours, theirs = pair
    write_model(tmp_path, ours.settings, ours.tokenizer, ours.network.weights)
    tokens = torch.from_numpy(WINDOWS[:, :-1])
    assert torch.equal(in_transformers(tmp_path)(tokens).logits, theirs(tokens).logits)
    assert open_any(tmp_path).digest() == ours.digest()


@pytest.mark.slow
def test_random_weights_begin_near_the_loss_of_guessing(pair):
    shape = Model(preset_of(pair[0].network.shape)).shape
    loss, gradient = gradient_of(build_network(shape, random_weights(shape, 0)))
    assert loss == pytest.approx(np.log(shape.vocab_size), abs=0.1)
    assert all(gradient.views[name].any() for name in shape.spec().names("matrix"))
