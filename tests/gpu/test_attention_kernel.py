"""No command computes attention with cuDNN, which torch would prefer on an H100."""

import io
import tempfile
from contextlib import redirect_stderr
from pathlib import Path

import pytest
import torch
import torch.nn.functional as F
import transformers

import fedgpt2
from fedgpt2.model.device.selection import prepare
from tests.gpu import second_device
from tests.gpu.isolated import isolated
from tests.training.privacy.site import save_bases

pytestmark = pytest.mark.slow


@isolated
def test_a_program_that_trains_turns_cudnn_off():
    second_device.install(capabilities=[(9, 0)])
    assert torch.backends.cuda.cudnn_sdp_enabled()
    prepare("cuda", threads=1)
    assert not torch.backends.cuda.cudnn_sdp_enabled()


@pytest.mark.parametrize("command", ["sample", "evaluate"])
@isolated
def test_a_command_that_reads_a_model_turns_cudnn_off_before_it_computes(command):
    transformers.logging.disable_progress_bar()
    with tempfile.TemporaryDirectory() as folder:
        model = save_bases(Path(folder))["gpt2"]
        second_device.install(capabilities=[(9, 0)])
        attention, allowed = F.scaled_dot_product_attention, []

        def attend(*args, **options):
            allowed.append(torch.backends.cuda.cudnn_sdp_enabled())
            return attention(*args, **options)

        F.scaled_dot_product_attention = attend
        if command == "sample":
            fedgpt2.sample(model, "a", tokens=2, device="cuda")
        else:
            with redirect_stderr(io.StringIO()):  # it says what it measures
                fedgpt2.evaluate(model, ["some words " * 20], seq_len=16, device="cuda")
    assert set(allowed) == {False}
