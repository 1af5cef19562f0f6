"""Devices that exist and do not; freed memory that stays."""

import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import fedgpt2
from fedgpt2.errors import DeviceError, UsageError
from fedgpt2.model.device import host_limits, memory, precision, selection
from fedgpt2.model.device.precision import arithmetic
from tests.support.waiting import TIMEOUT

FAULTS = """
import resource, threading, torch
from fedgpt2.config import PRESETS
from fedgpt2.model.gpt2 import GPT2, initialise
from fedgpt2.model.device.memory import keep_freed_memory
from fedgpt2.model.device_batch import DeviceBatch
from fedgpt2.model.loss import window_loss

assert keep_freed_memory()
torch.set_num_threads(1)
weights = initialise(PRESETS["tiny"], 0)
model = GPT2(PRESETS["tiny"]).bind(weights, weights.empty_like())
tokens = torch.zeros(8, 65, dtype=torch.long)

def compute():
    for _ in range(6):
        before = resource.getrusage(resource.RUSAGE_SELF).ru_minflt
        window_loss(model, DeviceBatch(tokens), divisor=512, precision="fp32").backward()
        print(resource.getrusage(resource.RUSAGE_SELF).ru_minflt - before)

thread = threading.Thread(target=compute)
thread.start()
thread.join()
"""


def test_cpu_resolves_everywhere():
    assert selection.resolve("cpu") == torch.device("cpu")


@pytest.mark.parametrize("device", ["cuda", "cuda:0", "cuda:7"])
def test_a_missing_device_names_the_way_out(device, monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    with pytest.raises(DeviceError, match="--device cpu") as caught:
        selection.resolve(device)
    assert device in str(caught.value)
    assert "\n" not in str(caught.value)


def test_the_devices_there_are_resolve(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    assert selection.resolve("cuda") == torch.device("cuda", 0)
    assert selection.resolve("cuda:1") == torch.device("cuda", 1)
    with pytest.raises(DeviceError, match="has 2 CUDA devices; use --device cpu"):
        selection.resolve("cuda:2")


def test_each_process_of_torchrun_gets_a_gpu_of_its_own(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)
    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setenv("LOCAL_RANK", "1")
    assert selection.resolve("cuda") == torch.device("cuda", 1)
    with pytest.raises(UsageError, match="use --device cuda"):
        selection.resolve("cuda:0")
    monkeypatch.setenv("LOCAL_RANK", "2")
    with pytest.raises(DeviceError, match="has 2 CUDA devices; use torchrun --nproc-per-node 2"):
        selection.resolve("cuda")


@pytest.mark.parametrize("device", ["", "gpu", "cpu:0", "cuda:", "cuda:x", "cuda:-1", "mps:1", "cuda:²"])
def test_another_word_is_bad_usage(device):
    with pytest.raises(UsageError, match="one of cpu, cuda, cuda:N"):
        selection.resolve(device)


def test_a_big_endian_machine_is_told_so(monkeypatch):
    monkeypatch.setattr(sys, "byteorder", "big")
    with pytest.raises(DeviceError, match="big-endian"):
        selection.prepare("cpu")


def test_unknown_precision_is_bad_usage():
    with pytest.raises(UsageError, match="auto, bf16, fp32"):
        arithmetic(torch.device("cpu"), "fp8")


@pytest.mark.parametrize(
    ("has", "library", "measured"),
    [
        ({"avx2": True}, True, False),
        ({"avx512_f": True, "avx512_bf16": False}, True, False),
        ({"avx512_bf16": True}, True, True),
        ({"amx_bf16": True}, True, True),
        ({"neon": True, "bf16": True}, True, True),
        ({"neon": True, "bf16": True}, False, False),
    ],
)
def test_bf16_is_tried_on_cpus_with_instructions_for_it(has, library, measured, monkeypatch):
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: has)
    monkeypatch.setattr(torch.backends.mkldnn, "is_available", lambda: library)
    monkeypatch.setattr(precision, "_measure_precision", lambda: "bf16")
    assert precision.native_precision(torch.device("cpu")) == ("bf16" if measured else "fp32")


@pytest.mark.parametrize(("slower", "chosen"), [(torch.bfloat16, "fp32"), (torch.float32, "bf16")])
def test_the_faster_precision_is_taken_whatever_the_cpu_lists(slower, chosen, monkeypatch):
    """A Xeon of model 207 without AMX lists avx512_bf16 and multiplies at half the rate of fp32."""
    assert precision._layer_seconds(torch.float32) > 0
    pauses = iter([5.0, 5.0])  # the machine stands still in the first trial of each
    monkeypatch.setattr(precision, "_layer_seconds", lambda dtype: next(pauses, 0.03 if dtype == slower else 0.01))
    monkeypatch.setattr(precision, "_TRIAL_SECONDS", 0.0)
    assert precision._measure_precision.__wrapped__() == chosen


@pytest.mark.parametrize(("native", "chosen"), [(True, "bf16"), (False, "fp32")])
def test_bf16_is_for_gpus_that_do_not_emulate_it(native, chosen, monkeypatch):
    capabilities = [(7, 5), (8, 6)] if native else [(8, 6), (7, 5)]
    monkeypatch.setattr(torch.cuda, "get_device_capability", lambda device: capabilities[device.index])
    assert precision.native_precision(torch.device("cuda:1")) == chosen


def test_mps_resolves_on_a_mac_and_is_advised_there(monkeypatch):
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: False)
    with pytest.raises(DeviceError, match=r"no Apple GPU .*; use --device cpu"):
        selection.resolve("mps")
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    assert selection.resolve("mps") == torch.device("mps:0")
    assert selection.resolve(str(selection.resolve("mps"))) == torch.device("mps:0")
    assert precision.native_precision(selection.resolve("mps")) == "fp32"
    with pytest.raises(DeviceError, match="use --device cpu or --device mps"):
        selection.resolve("cuda:0")


def test_threads_are_those_asked_for():
    selection.set_threads(1)
    assert torch.get_num_threads() == 1


def test_an_intel_cpu_keeps_the_default_route_of_fp32(monkeypatch):
    switch = torch.backends.mkldnn.matmul
    before = switch.fp32_precision
    monkeypatch.setattr(torch.cpu, "get_capabilities", lambda: {"cpu_name": "Intel Xeon 2.00GHz"})
    try:
        switch.fp32_precision = "none"
        precision.route_fp32()
        assert switch.fp32_precision == "none"
    finally:
        switch.fp32_precision = before


def test_fp32_stays_fp32_on_its_faster_route():
    switch = torch.backends.mkldnn.matmul
    before = switch.fp32_precision
    try:
        precision.route_fp32()
        a = torch.randn(300, 300, generator=torch.Generator().manual_seed(1))
        error = (a @ a).double() - a.double() @ a.double()
        assert error.abs().max() < 1e-4
    finally:
        switch.fp32_precision = before


@pytest.mark.slow(ci=False)
@pytest.mark.skipif(not sys.platform.startswith("linux"), reason="glibc's malloc")
def test_a_thread_computes_in_memory_it_freed_before():
    done = subprocess.run(
        [sys.executable, "-c", FAULTS],
        capture_output=True,
        text=True,
        check=True,
        timeout=TIMEOUT,
        env=os.environ | {"PYTHONPATH": str(Path(fedgpt2.__file__).parents[1])},
    )
    faults = [int(line) for line in done.stdout.split()]
    assert faults[0] > 25_000  # the logits of 512 tokens alone are 25,129 pages
    assert min(faults[-3:]) < 500  # rarely a hole is too small once more, and the heap grows again


def test_physical_memory_is_the_machines_or_the_containers(monkeypatch, tmp_path):
    assert 1 << 28 < host_limits.physical_memory() < 1 << 50
    monkeypatch.setattr(host_limits, "_GROUPS", tmp_path / "cgroup")
    monkeypatch.setattr(host_limits, "_MOUNT", tmp_path)
    (tmp_path / "cgroup").write_text("0::/slice/job/step\n")
    limit = tmp_path / "slice" / "job" / "memory.max"  # of a group around this process's own
    limit.parent.mkdir(parents=True)
    limit.write_text("max\n")
    whole = host_limits.physical_memory()
    limit.write_text("100000000\n")
    assert host_limits.physical_memory() == 100_000_000
    monkeypatch.delattr("os.sysconf")
    limit.write_text("max\n")
    assert host_limits.physical_memory() == 1 << 62 > whole


@pytest.mark.parametrize(("system", "reported"), [("linux", 3 << 20), ("darwin", 3 << 30)])
def test_the_peak_of_the_memory_is_in_bytes_on_every_system(monkeypatch, system, reported):
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(memory.resource, "getrusage", lambda _who: SimpleNamespace(ru_maxrss=reported))
    assert memory.peak_memory() == 3 << 30
