"""A model of transformers makes the host wait no more often for more micro-batches."""

import tempfile
from pathlib import Path

import pytest
import transformers

from fedgpt2.batch import Batch
from fedgpt2.model.network import build_network
from fedgpt2.training.gradient.exact import Exact
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.model.families.models import save_model
from tests.support.packed_conversations import error, gradient_of, packed
from tests.training.privacy.site import adapted


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "gemma3", "gemma2"])  # the Gemmas have sliding windows, Gemma 2 no kernel
@isolated
def test_text_and_conversations_give_the_gradient_of_the_cpu_without_a_wait_in_each_pass(family):
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder:
        here = adapted(save_model(Path(folder), family), 0.3)
        second_device.install()
        model = build_network(here.shape, here.weights.to("cuda:1"))
    model.max_shared = 0  # a pack comes with its own mask
    conversations = packed([[(2, 6), (2, 7)], [(1, 16)], [(8, 4), (2, 3)], [(5, 12)]], 16)
    for kind, batch in {"text": Batch(conversations.tokens), "conversations": conversations}.items():
        _, wanted = gradient_of(Exact(4, "fp32"), here, batch)
        for size in (4, 1):
            with second_device.label(f"{kind} {size}"):
                _, found = gradient_of(Exact(size, "fp32"), model, batch)
            assert error(found.flat.cpu(), wanted.flat) < 0.05  # a GPU holds the base in 16 bits
        one, four = (second_device.counts[f"{kind} {size}"] for size in (4, 1))
        assert four["kernels"] > 3 * one["kernels"]
        assert four["syncs"] == one["syncs"] == 2  # the tokens to the device, and the loss back
