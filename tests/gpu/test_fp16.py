"""GPUs without bf16 compute in fp16. Their answers and work logs must be as good as those of fp32."""

import threading

import numpy as np
import pytest
import torch

from fedgpt2.batch import Batch
from fedgpt2.config import Gradient
from fedgpt2.errors import UsageError
from fedgpt2.model import compiling
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.network import Kernels, run_block
from fedgpt2.model.output_head import softmax_gradient
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.gradient.fast_way import FastWay
from fedgpt2.training.gradient.fast_way_trial import difference
from fedgpt2.training.gradient.loss_scale import LossScale
from fedgpt2.training.gradient.sketch import Sketcher
from fedgpt2.types import ModelShape
from fedgpt2.validator.audit.sketch_similarity import cosine
from tests.gpu import second_device
from tests.gpu.isolated import isolated

SHAPE = ModelShape(n_layer=1, n_head=2, n_embd=16, block_size=16, vocab_size=500)
WINDOWS = np.random.default_rng(0).integers(0, 400, (6, 17))


def logged(strategy, weights, device):
    """The gradient, on the CPU, and the sketches of its three pieces."""
    model, out = GPT2(SHAPE, weights.to(device)), weights.empty_like()
    pieces = [Batch(part) for part in np.split(WINDOWS, 3)]
    _, sketches = strategy.sketched(model, pieces, Sketcher("a" * 64, 1), out=out, stop=threading.Event())
    return out, sketches.cpu().double().numpy()


def check(strategy, weights):
    """Compare with what a validator recomputes; return both gradients."""
    found, log = logged(strategy, weights, "cuda:0")
    wanted, true_log = logged(Exact(2, "fp32"), weights, "cpu")
    assert (found.flat - wanted.flat).norm() < 1e-2 * wanted.flat.norm()
    assert np.linalg.norm(log - true_log) < 1e-2 * np.linalg.norm(true_log)
    return found, wanted


@isolated
def test_auto_is_fp16_where_only_that_has_tensor_cores():
    second_device.install(capabilities=((6, 1), (7, 0), (7, 5), (8, 6)), cuda="12.6")
    chosen = [Exact.build(Gradient(), torch.device("cuda", number)).precision for number in range(4)]
    assert chosen == ["fp32", "fp16", "fp16", "bf16"]
    second_device.state.name = "NVIDIA GeForce GTX 1660"
    assert Exact.build(Gradient(), torch.device("cuda:2")).precision == "fp32"


@pytest.mark.slow
@isolated
def test_the_log_passes_the_check_of_a_validator_in_fp32():
    second_device.install()
    _, log = logged(Exact(2, "fp16"), initialise(SHAPE, 0), "cuda:0")
    _, true_log = logged(Exact(2, "fp32"), initialise(SHAPE, 0), "cpu")
    assert cosine(log[0] - log[2], true_log[0] - true_log[2]) > 0.999


@pytest.mark.slow
@pytest.mark.parametrize("stage", ["", "packed", "compiled"])
@isolated
def test_small_gradients_survive(stage):
    """Without the scale, fp16 would have zeros for the blocks, and for tokens whose probability is 1e-9."""
    second_device.install()
    weights = initialise(SHAPE, 0)
    weights.views["ln_f.weight"].fill_(1e-4)
    weights.views["ln_f.bias"][0] = 1.0
    weights.views["wte.weight"][400:, 0] = -14.0
    compiling.compiled_kernels = lambda: Kernels(run_block, softmax_gradient)
    said = []
    found, wanted = check(Exact(2, "fp16", FastWay.trusting(stage) if stage else None, said.append), weights)
    assert difference(found, wanted) < 0.1
    rare = [each.views["wte.weight"][400:, 0] for each in (found, wanted)]
    torch.testing.assert_close(*rare, rtol=0.05, atol=0)
    assert not said


@pytest.mark.slow
@pytest.mark.parametrize(("name", "value", "lines"), [("ln_f.weight", 30.0, 0), ("h.0.mlp.c_proj.bias", 1e5, 1)])
@isolated
def test_an_overflow_costs_one_repetition_and_no_gradient(name, value, lines):
    """The first overflows in the backward pass. The second does in the forward pass, where only fp32 helps."""
    second_device.install()
    weights, said = initialise(SHAPE, 0), []
    weights.views[name][:8] = value
    exact = Exact(2, "fp16", say=said.append)
    for label in ("first", "second", "third"):
        with second_device.label(label):
            check(exact, weights)
    kernels = {label: counts["kernels"] for label, counts in second_device.counts.items()}
    assert kernels["first"] > kernels["second"] == kernels["third"]
    assert ["in fp32" in line for line in said] == [True] * lines


def test_the_scale_recovers_but_never_exceeds_its_first_value():
    scale = LossScale()
    first = scale.factor
    while scale.factor:
        scale.overflowed()
    for _ in range(2000):
        scale.succeeded()
    assert scale.factor == first


def test_a_cpu_refuses_fp16():
    with pytest.raises(UsageError, match="fp16 is for GPUs"):
        Exact.build(Gradient(precision="fp16"), torch.device("cpu"))
