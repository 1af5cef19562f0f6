"""A gradient on a device: its values, its padded head, its synchronisations, and its micro-batch if memory is short."""

import gc
import tempfile
import threading
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.nn.functional as F
from transformers.utils.logging import disable_progress_bar

from fedgpt2.config import Model
from fedgpt2.errors import Refused
from fedgpt2.miner.trainer import Trainer
from fedgpt2.model.device.precision import native_precision
from fedgpt2.model.device.selection import prepare
from fedgpt2.model.gpt2 import GPT2, causal_attention, initialise
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.plugin import Plugin
from fedgpt2.types import ModelShape
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.model.families.models import save_model

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=16)
WINDOWS = np.random.default_rng(0).integers(0, SHAPE.vocab_size, (8, 17))


def gradient(strategy, device, windows=WINDOWS):
    """The gradient, on the CPU, and the loss."""
    model = GPT2(SHAPE, initialise(SHAPE, 0).to(device))
    out = model.weights.empty_like()
    loss = strategy(model, windows, out=out, stop=threading.Event()).loss
    return out.flat.cpu(), loss


@pytest.mark.slow
@pytest.mark.parametrize(
    ("device", "precision", "error"),
    [("cuda:1", "fp32", 1e-5), ("cuda:1", "bf16", 3e-2), ("cuda:1", "fp16", 3e-3), ("mps", "fp32", 1e-5)],
)
@isolated
def test_the_padded_head_gives_the_gradient_of_the_cpu(device, precision, error):
    second_device.install(kind=device.partition(":")[0])
    found, loss = gradient(Exact(3, precision), device)
    wanted, wanted_loss = gradient(Exact(3, "fp32"), "cpu")
    assert (found - wanted).norm() < error * wanted.norm()
    assert loss == pytest.approx(
        wanted_loss, rel={"bf16": 1e-4, "fp16": 1e-5, "fp32": 1e-6}[precision]
    )  # unmasked padding: 9e-5
    assert GPT2(SHAPE, initialise(SHAPE, 0).to(device)).scores(torch.float32).shape[1] == 50_304


@pytest.mark.slow(ci=False)
@isolated
def test_a_plugin_serves_a_miner_on_a_gpu():
    second_device.install()
    plugin = Plugin("tests.federation.thrifty_plugin:gradient")
    wanted = gradient(plugin, "cpu")
    for _ in range(2):
        found = gradient(plugin, "cuda:1")
        assert (found[0].equal(wanted[0]), found[1]) == (True, wanted[1])


@pytest.mark.slow
@isolated
def test_the_host_waits_no_more_often_for_more_micro_batches():
    second_device.install(numbers=False)
    for size in (8, 1):
        with second_device.label(f"size {size}"):
            gradient(Exact(size, "bf16"), "cuda:1")
    one, eight = second_device.counts["size 8"], second_device.counts["size 1"]
    assert eight["kernels"] > 5 * one["kernels"]
    assert eight["syncs"] == one["syncs"] == 4  # weights and tokens to the device, loss and gradient back


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("device", ["cuda:1", "mps"])
@isolated
def test_a_micro_batch_that_does_not_fit_is_halved_for_good(device):
    kind, said = device.partition(":")[0], []
    second_device.install(kind=kind)
    wanted = gradient(Exact(2, "fp32"), device)
    second_device.state.memory = second_device.state.peak + 1_000_000
    exact = Exact(8, "fp32", say=said.append)
    for _ in range(2):
        found = gradient(exact, device)
        assert (found[0].equal(wanted[0]), found[1]) == (True, wanted[1])
    assert [line.partition(" is out of memory: ")[2] for line in said] == [
        "micro-batch halved from 8 to 4",
        "micro-batch halved from 4 to 2",
    ]
    second_device.state.memory = 50_000_000
    with pytest.raises(RuntimeError, match="out of memory"):
        gradient(exact, device)


@pytest.mark.slow
@isolated
def test_a_miner_out_of_memory_gives_back_what_it_does_not_use():
    second_device.install(numbers=False)
    state = second_device.state
    gradient(Exact(8, "fp32"), "cuda:1")
    state.memory = state.peak - 1
    gc.collect()
    torch.cuda.empty_cache()
    gradient(Exact(4, "fp32"), "cuda:1")
    needed = state.reserved

    gradient(Exact(8, "fp32"), "cuda:1")
    assert state.reserved == needed

    def fill_the_card():
        tensors = []
        while True:
            tensors.append(torch.empty(state.memory // 40, device="cuda:1"))

    with pytest.raises(Refused), Trainer(torch.device("cuda:1"), Exact(8, "fp32")).using_device():
        fill_the_card()
    assert state.reserved < state.memory / 10


@pytest.mark.slow
@isolated
def test_only_flash_attention_gets_grouped_heads():
    disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder:
        shape = sized(Model(init=str(save_model(Path(folder), "llama")))).shape
    second_device.install(capabilities=((8, 6), (7, 5)))
    attend = F.scaled_dot_product_attention
    grouped = set()

    def noting(query, key, *more, **options):
        grouped.add(key.shape[1] < query.shape[1])
        return attend(query, key, *more, **options)

    F.scaled_dot_product_attention = noting
    for device, precision in (("cuda:0", "bf16"), ("cuda:0", "fp32"), ("cuda:1", "fp16")):
        grouped.clear()
        model = build_network(shape, random_weights(shape, 0).to(device))
        Exact(2, precision)(model, WINDOWS[:2] % 200, out=model.weights.empty_like(), stop=threading.Event())
        assert grouped == {precision == "bf16"}


@isolated
def test_the_second_gpu_is_asked_about_bf16_and_the_first_is_not_touched():
    second_device.install(capabilities=((8, 6), (7, 5)))
    device = prepare("cuda:1", 1)
    assert native_precision(device) == "fp32"
    assert (torch.cuda.current_device(), second_device.state.contexts) == (1, {1})
    assert "asked_about_cuda:0" not in second_device.counts["other"]


@pytest.mark.slow
@isolated
def test_attention_on_mps_does_not_keep_its_probabilities():
    second_device.install(kind="mps")
    qkv = torch.randn(1, 1024, 3, 4, 4, generator=torch.Generator().manual_seed(0))
    gradients = []
    for leaf in (qkv.to("mps").requires_grad_(), qkv.requires_grad_()):
        attended = causal_attention(leaf)
        assert second_device.state.live < 1024 * 1024  # the probabilities have 16 times as many bytes
        attended.square().sum().backward()
        gradients.append(leaf.grad.cpu())
    torch.testing.assert_close(*gradients)
