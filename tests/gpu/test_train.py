"""Which GPUs the checked rounds of `train` use, and how they divide one. The tests look only at the settings."""

import gc
import importlib
import math
import tempfile
import threading
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from fedgpt2.api import train_devices
from fedgpt2.config.defaults import resolve
from fedgpt2.errors import DeviceError
from fedgpt2.model.flat_state import FlatState
from fedgpt2.model.network import build_network
from fedgpt2.reporting.observe.observer import Observer
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.validator import startup
from fedgpt2.validator.machine_requirements import check_device
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_old_machines import machine

FREE_OF_8_GB = 7_700_000_000  # of 8 GiB, the driver, the validator's context and a desktop take the rest
GPT2 = {"model": {"init": "gpt2", "preset": "small"}}


class EndedError(Exception):
    """In place of the run."""


def started(validate=lambda _config: None, **settings):
    """Call `train`, with `validate` for its validator. Returns that one's settings and result, miners' flags, lines."""
    module, seen = importlib.import_module("fedgpt2.api.train"), SimpleNamespace(miners=[], lines=[])

    async def serve(config, _stop, _observer, _machine, _export):
        seen.config = resolve(config)
        seen.result = validate(seen.config)
        raise EndedError

    module.serve_validator = serve
    startup.with_size = lambda config: config
    module.ProcessGroup.start = lambda _self, _name, _program, argv: seen.miners.append(
        " ".join(argv).replace("=", " ")
    )
    observer = Observer()
    observer.notice = seen.lines.append
    with tempfile.TemporaryDirectory() as folder, suppress(EndedError):
        module.train(observer=observer, run={"dir": folder}, validator={"port": 0}, direct="off", **settings)
    return seen


def flag(miner, name, default=None):
    words = miner.split()
    return words[words.index(name) + 1] if name in words else default


@pytest.mark.slow
@pytest.mark.parametrize(("device", "used"), [("cuda:1", [1]), ("cuda:0", [0]), ("cuda", [0, 1]), ("auto", [0, 1])])
@isolated
def test_a_named_gpu_is_the_only_one_that_is_used(device, used):
    second_device.install()
    seen = started(device=device)
    assert [flag(miner, "--device") for miner in seen.miners] == [f"cuda:{number}" for number in used]
    assert second_device.state.contexts == {used[0]}
    assert not any("--gradient" in miner for miner in seen.miners)


@isolated
def test_auto_says_why_it_leaves_a_gpu_unused():
    with machine((8, 6), 550):
        seen = started()
    assert (seen.config.device, flag(seen.miners[0], "--device")) == ("cpu", "cpu")
    assert "driver 550 is too old" in seen.lines[0]


@isolated
def test_only_the_miner_beside_the_validator_gets_less():
    second_device.install(memory=FREE_OF_8_GB)
    seen = started(lambda config: check_device(config, torch.device("cuda:0"), 2), **GPT2)
    assert "the CPU aggregates and steps" in seen.result
    assert [flag(miner, "--gradient.micro_batch") for miner in seen.miners] == ["4", None]
    assert [flag(miner, "--gradient.compile") for miner in seen.miners] == ["off", None]


@isolated
def test_the_validator_leaves_a_small_gpu_to_the_miner():
    second_device.install(capabilities=[(8, 6)], memory=3_800_000_000)
    seen = started(**GPT2)
    assert (seen.config.device, flag(seen.miners[0], "--device")) == ("cpu", "cuda:0")
    assert seen.config.data.seq_len == 0


@isolated
def test_a_gpu_without_room_for_a_miner_is_refused_before_anything_starts():
    second_device.install(capabilities=[(8, 6)], memory=2_000_000_000)
    with pytest.raises(DeviceError, match=r"1 miner needs .* on cuda:0, .*--device cpu.*$"):
        started(**GPT2)


def without_values(config):
    schema = config.model.shape.schema()
    return FlatState(schema, torch.empty(sum(map(math.prod, schema.values())), device="cuda:0"))


def peak_of_a_round(config):
    training = Training(config, torch.device("cuda:0"), without_values(config))
    training.contributions.row(0)
    training.optimizer.prepare(training.aggregate)
    training.trial(0.1, np.zeros((16, 1025), np.uint16))
    return second_device.state.peak


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("precision", ["bf16", "fp32"])
@pytest.mark.parametrize("free", [FREE_OF_8_GB, 11_800_000_000, 16_000_000_000])
@isolated
def test_fine_tuning_gpt2_fits(free, precision):
    second_device.install(capabilities=[(8, 6)], memory=free, numbers=False)
    FlatState.norm = lambda _self: 1.0  # the tensors have no values
    seen = started(peak_of_a_round, **GPT2)
    gc.collect()
    second_device.state.peak = 0
    weights, windows = without_values(seen.config), int(flag(seen.miners[0], "--gradient.micro_batch", 8))
    model, text = build_network(seen.config.model.shape, weights), np.zeros((2 * windows, 1025), np.uint16)
    Exact(windows, precision)(model, text, out=weights.empty_like(), stop=threading.Event())
    miner = second_device.state.peak + 400_000_000  # with its context
    assert miner <= train_devices.miner_bytes(seen.config, windows)
    assert seen.result + miner <= 0.95 * free  # leaves room for fragmentation
