"""`train` reads its base once, whether it works alone or with others, and on a GPU too."""

import tempfile
import weakref
from itertools import groupby
from pathlib import Path

import pytest
import torch
from huggingface_hub import constants
from transformers import logging

from fedgpt2.model.lora import frozen_base
from fedgpt2.model.network import build_network
from fedgpt2.system.launch.start_and_exit import prepare_streams
from fedgpt2.training.gradient.exact import Exact
from tests.api.test_direct import is_direct, train, with_a_friend  # noqa: F401
from tests.api.test_validation import trained
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.model.families.test_runs import _quick_start, words  # noqa: F401
from tests.model.lora.bases import adapted, gradient_of, save_base, trained_weights
from tests.support.precision import without_bf16

# ruff: noqa: F811  (the imported fixtures)


@pytest.fixture
def lora(tmp_path):
    return {"model": {"init": str(save_base(tmp_path / "base")), "vocabulary": 0}, "lora": {"rank": 4}}


@pytest.fixture
def bases(monkeypatch):
    """For each network of this process, the number of the copy of the base that it got."""
    numbers = []
    copies = weakref.WeakKeyDictionary()

    def noted(shape, device):
        base = frozen_base.load_base(shape, device)
        numbers.append(copies.setdefault(base, len(numbers)))
        return base

    monkeypatch.setattr("fedgpt2.model.lora.network.load_base", noted)
    return numbers


@pytest.mark.slow(ci=False)
@pytest.mark.federation
def test_the_own_miner_of_checked_rounds_computes_with_the_validators_base(train, lora, bases):
    run = train(direct="off", rounds=2, **lora)
    assert [miner.admitted for record in run.records() for miner in record.miners] == [True, True]
    assert len(bases) >= 2
    assert set(bases) == {0}


@pytest.mark.slow(ci=False)
@pytest.mark.federation
@pytest.mark.parametrize("device", ["cpu", "cpu,cpu"])
def test_the_base_stays_when_a_friend_comes_and_goes(train, lora, bases, tmp_path, monkeypatch, device):
    monkeypatch.setattr("fedgpt2.validator.direct_rounds._RETURN_SECONDS", 0.0)
    monkeypatch.setattr("fedgpt2.validator.plan.lineup.TRIAL_SECONDS", 1e9)  # the friend stays, however slow
    shared = []

    def leaves_after(record):
        if sum(miner.admitted for miner in record.miners) == 2:
            shared.append(record)
        return len(shared) >= 4

    def ends_after(record):
        return len(shared) >= 4 and is_direct(record)

    settings = lora | {"device": device, "direct": "on", "round": {"streaming": "on"}, "base": {"share": True}}
    run = with_a_friend(train, tmp_path, leaves_after, ends_after, **settings)
    assert [kind for kind, _ in groupby(map(is_direct, run.records()))] == [True, False, True]
    assert shared[-1].plan.streaming
    assert set(bases) == {0}


@pytest.mark.slow(ci=False)
@pytest.mark.parametrize("kind", ["cuda", "mps"])
@isolated
def test_a_gpu_computes_the_gradient_of_the_cpu(kind):
    prepare_streams()
    import bitsandbytes  # noqa: F401  (before the emulator, or it would look for the libraries of CUDA)

    logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder, without_bf16():
        constants.HF_ASSETS_CACHE = folder
        shapes = [
            adapted(save_base(Path(folder, name), name), bits=bits, tokens=(3, 7))
            for name, bits in [("gpt2", 16), ("untied", 4)]
        ]
        second_device.install(kind=kind)
        expected = [gradient_of(build_network(shape, trained_weights(shape))).flat for shape in shapes]
        for shape, on_cpu in zip(shapes, expected, strict=True):
            network = build_network(shape, trained_weights(shape).to(torch.device(kind, 0)))
            assert network.head.dtype == torch.bfloat16
            for precision in ("fp32", "bf16", "fp16") if kind == "cuda" else ("fp32",):
                found = gradient_of(network, Exact(2, precision)).flat.cpu()
                assert torch.dist(found, on_cpu) < (1e-4 if precision == "fp32" else 0.1) * on_cpu.norm()


@pytest.mark.slow(ci=False)
def test_two_processes_share_the_first_steps_and_train_as_one_does(tmp_path, words, monkeypatch):
    flags = {"model__init": save_base(tmp_path / "shared base"), "lora__rank": 2, "data__source": words, "rounds": 2}
    flags |= {"optimizer__first_batch": 128, "gradient__precision": "fp32"}
    computed = []
    queue = Exact.queue

    def counting(*given):
        compute = queue(*given)
        return lambda windows: computed.append(len(windows)) or compute(windows)

    monkeypatch.setattr(Exact, "queue", counting)
    one, _ = trained(tmp_path, "one", **flags)
    two, _ = trained(tmp_path, "two", device="cpu,cpu", **flags)
    assert computed == [4, 4, 2, 2]
    assert two.val_loss()[2] == pytest.approx(one.val_loss()[2], abs=1e-4)
