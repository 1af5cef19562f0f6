"""GPUs and drivers that the installed torch cannot use: what is said at the start, and what `auto` does."""

import os
import sys
import tempfile
from contextlib import contextmanager
from pathlib import Path

import pytest
import torch

from fedgpt2.errors import DeviceError
from fedgpt2.model.device import selection
from tests.gpu import second_device
from tests.gpu.isolated import isolated

SMI = """#!/bin/sh
case $1 in
  --query-gpu=driver_version) echo {driver}.54.14 ;;
  --query-gpu=compute_cap) [ {driver} -ge 510 ] && echo {capability} ;;
esac
"""


@contextmanager
def machine(capability, driver, cuda="13.0"):
    """One emulated GPU, and the nvidia-smi of its driver."""
    second_device.install([capability], cuda=cuda, driver=driver)
    with tempfile.TemporaryDirectory() as folder:
        program = Path(folder, "nvidia-smi")
        program.write_text(SMI.format(driver=driver, capability="{}.{}".format(*capability)))
        program.chmod(0o755)
        os.environ["PATH"] = folder
        yield


@pytest.mark.slow
@pytest.mark.parametrize(
    ("capability", "driver", "cuda", "words"),
    [
        ((6, 1), 580, "13.0", ["no kernels", "capability 6.1", "+cu126", "whl/cu126"]),
        ((8, 6), 550, "13.0", ["driver 550 is too old", "needs 580", "; enter `pip install torch==2.", "+cu126"]),
        ((12, 0), 570, "13.0", ["driver 570 is too old", "+cu129"]),
        ((7, 0), 470, "13.0", ["driver 470 is too old", "install driver 525 or later", "+cu126"]),
        ((8, 6), 580, None, ["built without CUDA", "+cu126"]),
        ((3, 5), 580, "13.0", ["capability 3.5", "look for a build"]),
    ],
)
@isolated
def test_a_gpu_that_torch_cannot_use_is_named_with_the_build_that_can(capability, driver, cuda, words):
    with machine(capability, driver, cuda):
        with pytest.raises(DeviceError) as caught:
            selection.prepare("cuda", 1)
        cause = selection.why_no_gpu()
        assert selection.prepare("auto", 1) == torch.device("cpu")
    assert [word for word in words if word not in cause] == []
    assert cause in str(caught.value)
    assert "\n" not in str(caught.value)


@isolated
def test_beside_a_newer_torch_the_advice_names_a_version_that_has_the_build():
    with machine((6, 1), 580):
        torch.__version__ = "2.16.0+cu130"
        assert "torch==2.13.0+cu126" in selection.why_no_gpu()


@isolated
def test_under_uvx_the_advice_is_its_flag():
    with machine((6, 1), 580):
        sys.prefix = "/home/ada/.cache/uv/archive-v0/WlcZC2VxvyXj8Hnk"
        cause = selection.why_no_gpu()
    assert "--torch-backend cu126" in cause
    assert "pip" not in cause


@pytest.mark.parametrize(("capability", "driver", "cuda"), [((7, 5), 580, "13.0"), ((6, 1), 550, "12.6")])
@isolated
def test_auto_takes_a_gpu_that_works(capability, driver, cuda):
    with machine(capability, driver, cuda):
        assert (selection.why_no_gpu(), selection.prepare("auto", 1)) == ("", torch.device("cuda:0"))


@pytest.mark.parametrize(("mac", "words"), [(False, "this machine has no GPU"), (True, "--device mps")])
def test_without_an_nvidia_driver_nothing_is_to_be_installed(mac, words, monkeypatch, tmp_path):
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: mac)
    assert words in selection.why_no_gpu()
    assert selection.resolve("auto") == torch.device("cpu")
