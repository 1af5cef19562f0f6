"""The share of a GPU that `train` gives its miner follows the length of the conversations."""

import tempfile
from pathlib import Path

import pytest
import torch
from transformers.utils.logging import disable_progress_bar

from fedgpt2.config import Model
from fedgpt2.model.pretrained.initial_model import sized
from fedgpt2.validator.step.device_memory import free_bytes
from tests.data.writers import lines, save
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.gpu.test_train import started
from tests.model.families.models import save_model


@pytest.mark.slow(ci=False)
@isolated
def test_longer_conversations_leave_the_validator_less_of_the_gpu():
    disable_progress_bar()
    left = []
    with tempfile.TemporaryDirectory() as folder:
        model = sized(Model(init=str(save_model(Path(folder, "model"), max_position_embeddings=4096))))
        second_device.install()
        for length in (1500, 3000):
            pairs = lines({"question": f"{i}?", "answer": "a" * length} for i in range(10))
            data = {"source": str(save(Path(folder, f"{length}.jsonl"), pairs)), "cache": f"{folder}/cache"}
            seen = started(lambda _: free_bytes(torch.device("cuda:0")), device="cuda:0", model=model, data=data)
            left.append(seen.result)
    assert left[0] - left[1] > 1500 * model.shape.spec().activation_bytes
