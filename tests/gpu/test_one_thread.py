"""On mps, the next round's work waits while that of the round before has the device. Else the emulator aborts."""

import tempfile
import threading
from pathlib import Path

import pytest
import torch

from fedgpt2.miner.trainer import Trainer
from fedgpt2.miner.workspace import Workspace
from fedgpt2.model.device.selection import prepare
from fedgpt2.run import checkpoints
from fedgpt2.system.mps_lock import one_at_a_time
from fedgpt2.training.gradient.exact import Exact
from fedgpt2.training.weights.replica import allocate
from fedgpt2.validator.step.training_state import Training
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_memory import CONFIG, WINDOWS
from tests.support.waiting import TIMEOUT

CHANCE = 0.3  # seconds for the second thread to reach the device; on a slow machine the test then only shows less


def at_once(first, second):
    """Start `second` in another thread while `first` is in a kernel; return the result of `second`."""
    results = []
    thread = threading.Thread(target=lambda: results.append(second()))

    def during():
        second_device.state.during = None
        thread.start()
        thread.join(CHANCE)

    second_device.state.during = during
    first()
    thread.join(TIMEOUT)
    return results[0]


@pytest.mark.slow
@pytest.mark.parametrize("work", ["evaluation", "checkpoint"])
@isolated
def test_a_validator_encodes_the_weights_beside_the_round_before(work):
    second_device.install(kind="mps")
    training = Training(CONFIG, prepare("mps", 1))
    state = training.capture("a" * 32, 1, 0)
    training.step(0.0)
    with tempfile.TemporaryDirectory() as folder:
        works = {
            "evaluation": lambda: training.evaluation.loss(WINDOWS),
            "checkpoint": lambda: checkpoints.save(Path(folder), 1, state),
        }
        assert at_once(works[work], training.snapshot).model == state.state["model"]


@isolated
def test_a_miner_makes_room_for_another_run_while_it_computes():
    second_device.install(kind="mps")
    trainer = Trainer(prepare("mps", 1), Exact(1, "fp32"))

    def compute():
        with trainer.using_device():
            torch.ones(2, device="mps").sum()

    assert at_once(compute, lambda: Workspace({"a": (3,)}, 1000, trainer.device)).gradient.flat.tolist() == [0.0] * 3


@isolated
def test_threads_on_other_devices_do_not_wait():
    second_device.install()
    device = prepare("cuda", 1)
    with one_at_a_time():
        thread = threading.Thread(target=allocate, args=({"a": (3,)}, device), daemon=True)
        thread.start()
        thread.join(TIMEOUT)
        assert not thread.is_alive()
