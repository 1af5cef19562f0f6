"""A validator on a small GPU: what counts as free, and that a lean run computes what a full one does."""

import gc

import numpy as np
import pytest
import torch

from fedgpt2.config import Model, ValidatorConfig
from fedgpt2.config.defaults import resolve
from fedgpt2.validator.machine_requirements import check_device
from fedgpt2.validator.step.device_memory import free_bytes, leaving
from fedgpt2.validator.step.device_needs import device_bytes
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.federation import EMULATED, kinds
from tests.gpu.isolated import isolated
from tests.gpu.test_streaming_memory import STREAMING

CONFIG = resolve(ValidatorConfig(model=Model("1x2x16x16")))
WINDOWS = np.random.default_rng(0).integers(0, 50257, (2, 17), np.uint16)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cuda", "mps"])
@isolated
def test_a_follower_that_wins_the_term_has_the_memory_that_it_began_with(kind):
    second_device.install(kind=kind, memory=device_bytes(CONFIG))
    device = torch.device(kind, 0)
    at_start = check_device(CONFIG, device, 0)
    gc.disable()
    follower = [Training(CONFIG, device)]
    follower.append(follower)  # the parts of a role refer to each other
    del follower
    assert check_device(CONFIG, device, 0) == at_start
    assert second_device.state.reserved > 100_000_000  # torch has not given it back


@isolated
def test_memory_that_is_left_to_others_is_not_free():
    second_device.install(memory=1000)
    device = torch.device("cuda:0")
    with leaving(device, 300):
        own = torch.empty(200, dtype=torch.uint8, device=device)
        assert free_bytes(device) == 700 - len(own)
        second_device.state.memory -= 300  # the others have taken it
        assert free_bytes(device) == 700 - len(own)
    second_device.state.memory += 300
    assert free_bytes(device) == 1000 - len(own)


def two_steps(memory):
    """The bytes on the GPU, and the results: weights, optimizer's state, and a gradient for an audit."""
    second_device.state.memory = memory
    training = Training(CONFIG, torch.device("cuda:0"))
    held = second_device.state.live
    for seed in range(2):
        training.aggregate.flat.copy_(torch.randn(len(training.aggregate.flat), generator=torch.manual_seed(seed)))
        training.prepare()
        training.keep_start()
        training.step(0.01)
    results = [training.weights.flat, *training.optimizer.tensors().values(), training.gradient_before(WINDOWS)]
    return held, [each.cpu() for each in results]


@pytest.mark.slow
@isolated
def test_a_lean_run_takes_the_same_steps_and_audits_alike():
    second_device.install(capabilities=[(7, 5)])  # audits in fp32
    full, wanted = two_steps(device_bytes(CONFIG))
    gc.collect()
    lean, found = two_steps(device_bytes(CONFIG, lean=True))
    assert lean <= full - 5 * wanted[0].nbytes
    assert all(map(torch.equal, found[:-1], wanted[:-1]))
    torch.testing.assert_close(found[-1], wanted[-1])


@pytest.mark.slow(ci=False)
@EMULATED
@kinds("cuda")
def test_a_lean_validator_audits_pays_and_resumes(gpus):
    miners = [gpus.miner(f"M{number}", "--gradient.log", log) for number, log in enumerate(("on", "off"))]
    memory = device_bytes(resolve(ValidatorConfig(model=Model("tiny"))), lean=True) + 20_000_000
    for rounds in (2, 3):
        validator = gpus.validator(miners, rounds=rounds, memory=memory)
        validator.ended(0)
        assert validator.lines("the CPU aggregates and steps")
    evidence = gpus.rows()[0]["evidence"]
    assert (len(evidence["checks"]), len(evidence["traces"])) == (1, 1)
    assert [miner["pay"] for miner in gpus.rows()[-1]["miners"]] == [0.5, 0.5]


@pytest.mark.slow
@EMULATED
@kinds("cuda")
def test_a_lean_validator_streams_and_checks_exactly(gpus):
    memory = device_bytes(resolve(ValidatorConfig(model=Model("1x1x8x16"))), lean=True) + 1_000_000
    validator = gpus.validator([gpus.miner("M0")], *STREAMING, rounds=4, drawing=True, memory=memory)
    validator.ended(0)
    assert validator.lines("the CPU aggregates and steps")
    openings = [each for row in gpus.rows() for each in row["evidence"].get("openings", ())]
    assert openings
    assert all(each["cosine"] > 0.995 for each in openings), openings
