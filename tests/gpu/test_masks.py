"""A masked batch on a device."""

import pytest

from fedgpt2.batch import Batch
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.types import ModelShape
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.support.packed_conversations import error, gradient_of, unequal

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=16, vocab_size=257)
LONG = pytest.mark.slow(ci=False)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "precision", "most"),
    [
        ("cuda:1", "bf16", 3e-2),
        pytest.param("cuda:1", "fp16", 3e-3, marks=LONG),
        pytest.param("mps", "fp32", 1e-5, marks=LONG),
    ],
)
@isolated
def test_masks_give_the_gradient_of_the_cpu_without_further_waits(device, precision, most):
    second_device.install(kind=device.partition(":")[0])
    batch = unequal(16)
    model = GPT2(SHAPE, initialise(SHAPE, 0).to(device))
    with second_device.label("plain"):
        gradient_of(Exact(2, precision), model, Batch(batch.tokens))
    with second_device.label("masked"):
        _, found = gradient_of(Exact(2, precision), model, batch)
    assert second_device.counts["masked"]["syncs"] == second_device.counts["plain"]["syncs"]
    _, wanted = gradient_of(Exact(2, "fp32"), GPT2(SHAPE, initialise(SHAPE, 0)), batch)
    assert error(found.flat.cpu(), wanted.flat) < most
