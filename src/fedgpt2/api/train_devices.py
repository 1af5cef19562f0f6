"""Choose the devices of `fedgpt2 train`: by default, all GPUs that can work for the run."""

from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import torch

from fedgpt2.config import TrainConfig, ValidatorConfig
from fedgpt2.errors import DeviceError, UsageError
from fedgpt2.model.device import nvidia
from fedgpt2.model.device.failures import why_dead
from fedgpt2.model.device.memory import usable_memory
from fedgpt2.model.device.selection import NO_GPU, resolve, why_no_gpu
from fedgpt2.units import volume
from fedgpt2.validator.step.device_needs import miner_bytes


class Devices(NamedTuple):
    """The devices that compute, and the lines that say why others do not."""

    names: list[str]  # the first one also has the validator
    notices: list[str]


def choose_devices(config: TrainConfig, run_on: Callable[[TrainConfig], ValidatorConfig]) -> Devices:
    """Return the devices that `config.device` lists, or for `auto` and `cuda` the GPUs that can work. Blocking.

    `run_on`: returns the resolved settings of the run, for a configuration that names one device.
    Raises DeviceError if a listed device is missing or does not compute, and UsageError.
    """
    name = config.device
    gpus = [torch.device("cuda", number) for number in range(nvidia.cuda_count())]
    if name not in ("auto", "cuda") or len(gpus) < 2:
        cause = why_no_gpu() if name == "auto" else ""
        return Devices(_listed(name), [cause] if cause and cause != NO_GPU else [])

    faults = {gpu: _why_unusable(gpu) for gpu in gpus}
    working = [gpu for gpu in gpus if not faults[gpu]]
    if not working:
        return Devices(_listed("cpu" if name == "auto" else "cuda:0"), [faults[gpus[0]]])
    if len(working) > 1:
        needed = miner_bytes(run_on(replace(config, device=str(working[0]))), 1)
        free = {gpu: _free_memory(gpu) for gpu in working}
        roomiest = max(working, key=free.__getitem__)  # by itself, it has ways to need less
        for gpu in working:
            if free[gpu] < needed and gpu != roomiest:
                faults[gpu] = f"it has {volume(free[gpu])} of free memory and needs {volume(needed)}"
        working = [gpu for gpu in working if not faults[gpu]]
        if free[working[0]] < 0.9 * free[roomiest]:  # the first one needs the most; a desktop is no reason to swap
            working.sort(key=lambda gpu: gpu != roomiest)
    return Devices([*map(str, working)], [f"{gpu} is not used: {why}" for gpu, why in faults.items() if why])


def _why_unusable(gpu: torch.device) -> str:
    """Run a kernel only if in doubt: it leaves a context, of some hundred megabytes, on another process's GPU."""
    return "" if nvidia.has_kernels(gpu) else why_dead(gpu)


def _free_memory(gpu: torch.device) -> int:
    free = nvidia.free_memory(gpu)
    return usable_memory(gpu) if free is None else free


def _listed(text: str) -> list[str]:
    names = [each.strip() for each in text.split(",")]
    devices = [resolve(name) for name in names]
    gpus = {device for device in devices if device.type == "cuda"}
    if len(devices) > 1:
        if len(gpus) != len(devices) and any(device.type != "cpu" for device in devices):
            raise UsageError(f"--device {text}: list different GPUs, such as cuda:0,cuda:2")
        for gpu in gpus:
            if why := _why_unusable(gpu):
                raise DeviceError(f"--device {text}: {why}")
    return [str(device) if device.type == "cuda" else device.type for device in devices]
