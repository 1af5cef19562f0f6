"""Direct rounds on an emulated GPU: what crosses to the host, and how they fit a small card."""

import tempfile
import threading

import numpy as np
import pytest
import torch

import fedgpt2
from fedgpt2.config import Model, Optimizer, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import DeviceError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network, random_weights
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator.machine_requirements import check_direct
from fedgpt2.validator.step import evaluation
from fedgpt2.validator.step.device_needs import direct_layout
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.isolated import isolated

GPU = torch.device("cuda:0")


@pytest.mark.slow
@isolated
def test_a_gpu_trains_as_the_cpu_does_and_copies_its_weights_once_a_round():
    second_device.install(capabilities=[(8, 6)])
    evaluation._SAMPLE_TOKENS = 2
    settings = {
        "tokens": 16 * 24,
        "model": {"preset": "1x1x4x16"},
        "data": {"source": "sample"},
        "optimizer": {"name": "adamw", "batch": 16, "warmup": 1, "lr": 0.01},
        "gradient": {"precision": "fp32", "compile": "off"},
        "validator": {"port": 0},
    }
    weights = []
    for device in ("cpu", "cuda"):
        with tempfile.TemporaryDirectory() as folder:
            place = {"dir": folder, "threads": 1, "eval_windows": 1, "patience": 0}
            run = fedgpt2.train(observer=Observer(), device=device, run=place, **settings)
            weights.append(run.load_model()[0].weights.flat)  # which checks them against the ledger's digest
    assert torch.dist(*weights) < 1e-3 * weights[0].norm()
    rounds = max(run.checkpoints)
    assert second_device.sizes["other"]["d2h"].count(weights[0].nbytes) == 1 + rounds < 24


@pytest.mark.slow(ci=False)
@isolated
def test_a_smaller_card_gives_up_the_average_and_then_the_optimizers_state():
    second_device.install(numbers=False)
    FlatState.norm = lambda _self: 1.0  # the tensors have no values
    config = resolve(ValidatorConfig(model=Model("12x2x256x16", vocabulary=300), optimizer=Optimizer("adamw")))
    body = 4 * config.model.shape.spec().parameters
    free = direct_layout(config).size
    for bodies in (5, 4, 2):
        second_device.state.memory = free
        training = Training(config, GPU, direct=True)
        assert round(second_device.state.live / body) == bodies
        list(training.take_steps([(np.zeros((1, 17), np.uint16), 0.1)], Exact(1, "fp32"), threading.Event()))
        del training
        free = direct_layout(config, free).size - 1
    second_device.state.memory = free
    with pytest.raises(DeviceError, match="--device cpu"):
        check_direct(config, GPU)


@pytest.mark.slow
@isolated
def test_a_sequence_that_does_not_fit_is_recomputed_with_the_same_gradient():
    second_device.install()
    shape = Model("6x2x16x128", vocabulary=300).shape
    model = build_network(shape, random_weights(shape, 0).to(GPU))
    windows = np.random.default_rng(0).integers(300, size=(1, 129))
    stored = model.weights.empty_like()
    recomputed = model.weights.empty_like()
    Exact(1, "bf16")(model, windows, out=stored, stop=threading.Event())
    second_device.state.memory = second_device.state.peak - 1
    said = []
    Exact(1, "bf16", say=said.append)(model, windows, out=recomputed, stop=threading.Event())
    assert "recomputed" in said[0]
    torch.testing.assert_close(recomputed.flat.cpu(), stored.flat.cpu())
