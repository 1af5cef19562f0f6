"""A gradient that goes to the host tensor by tensor."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.config import Model
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.training.gradient.exact import Exact
from tests.gpu import second_device
from tests.gpu.isolated import isolated

DEVICE = torch.device("cuda:0")


@pytest.mark.slow
@pytest.mark.parametrize("tied", ["true", "false"])
@isolated
def test_a_gradient_that_is_drained_to_the_host_is_the_usual_one(tied):
    second_device.install()
    shape = Model(f'llama:2x2x16x8x300{{"tie_word_embeddings":{tied}}}').shape
    weights = random_weights(shape, 0)
    model = build_network(shape, weights.to(DEVICE))
    text = np.random.default_rng(0).integers(0, 300, (3, 9), np.uint16)
    wanted, found = weights.empty_like(), weights.empty_like()
    Exact(2, "fp32", drains=True)(model, text, out=found, stop=threading.Event())
    Exact(2, "fp32")(model, text, out=wanted, stop=threading.Event())
    assert all(view.any() for view in found.views.values())
    torch.testing.assert_close(found.flat, wanted.flat)
