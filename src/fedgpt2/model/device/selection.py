"""Find the device that `--device` names, and prepare this process and its threads for it."""

import platform
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import torch
import torch.distributed as dist

from fedgpt2.errors import DeviceError, UsageError
from fedgpt2.event_loop import renew_threads
from fedgpt2.model.device.failures import check_alive, out_of_memory, why_dead
from fedgpt2.model.device.host_limits import usable_cores
from fedgpt2.model.device.memory import keep_freed_memory, total_memory, usable_memory
from fedgpt2.model.device.nvidia import cuda_count, why_no_cuda
from fedgpt2.model.device.precision import route_fp32
from fedgpt2.system.mps_lock import serialise

NO_GPU = "this machine has no GPU"


def prepare(device: str, threads: int = 0) -> torch.device:
    """Configure this process for `device`, and return it; call once, before other threads compute.

    `threads`: see `set_threads`. Raises DeviceError or UsageError as `resolve` does, and DeviceError on a big-endian
    machine and for a GPU that cannot run a kernel.
    """
    if sys.byteorder != "little":
        raise DeviceError("this machine is big-endian; weights and gradients are little-endian numbers")
    resolved = resolve(device)
    set_threads(threads)
    if resolved.type == "cpu":
        keep_freed_memory()
        route_fp32()
    if resolved.type == "mps":
        serialise()
    check_alive(resolved)
    select(resolved)
    if resolved.type == "cuda" and "microsoft" in platform.release().lower():
        # WSL2 spills into the host's memory, and only an error makes a miner choose smaller passes.
        torch.cuda.set_per_process_memory_fraction(min(1.0, usable_memory(resolved) / total_memory(resolved)), resolved)
    return resolved


def select(device: torch.device) -> None:
    """Make `device` the current GPU of this thread, and keep attention out of cuDNN; no effect except for CUDA.

    Every thread starts with GPU 0, and CUDA calls that name no device would take memory there for a context.

    From the H100 on, torch prefers cuDNN's attention. Under a mask, that can give NaN gradients
    (https://github.com/pytorch/pytorch/issues/196678). On a B200 it can spoil generated text
    (https://github.com/pytorch/pytorch/issues/193893). It also builds a plan for each new shape.
    """
    if device.type == "cuda":
        torch.cuda.set_device(device)
        torch.backends.cuda.enable_cudnn_sdp(False)


def resolve(device: str) -> torch.device:
    """Return the torch device for `--device`: cpu, cuda, cuda:N, mps (the GPU of a Mac), or auto: cuda, else cpu.

    `auto` is the CPU also if the GPU cannot be used; `why_no_gpu` says why.
    `cuda` is the first GPU; if torchrun has started several processes on this machine, each gets a GPU of its own.
    Raises UsageError for any other name, DeviceError if this machine does not have the device.
    """
    if device == "auto":
        return resolve("cpu" if why_no_gpu() else "cuda")
    kind, colon, index = device.partition(":")
    if device == "cpu":
        return torch.device("cpu")
    if device in ("mps", "mps:0"):  # torch writes the second
        if not torch.backends.mps.is_available():
            raise DeviceError("--device mps: this machine has no Apple GPU that PyTorch can use; use --device cpu")
        return torch.device("mps", 0)  # as tensors name it
    if kind != "cuda" or (colon and not (index.isascii() and index.isdigit())):
        raise UsageError(f"--device {device}: not a device; one of cpu, cuda, cuda:N, mps")
    count = cuda_count()
    if not count and (cause := why_no_cuda()):
        raise DeviceError(f"--device {device}: {cause}, or use --device cpu")
    local_rank = int(dist.get_node_local_rank(0)) if count else 0  # number of this process on this machine
    if index and local_rank:
        raise UsageError(f"--device {device}: the processes of torchrun need a GPU each; use --device cuda")
    number = int(index or local_rank)
    if number >= count:
        seen = f"{count} CUDA device{'s'[: count != 1]}" if count else "no CUDA device"
        remedy = f"torchrun --nproc-per-node {count}" if count and not index else "--device cpu"
        remedy += " or --device mps" if not count and torch.backends.mps.is_available() else ""
        raise DeviceError(f"--device {device}: this machine has {seen}; use {remedy}")
    return torch.device("cuda", number)


def why_no_gpu() -> str:
    """Return why `--device auto` is the CPU, as a clause with advice; empty if it is a GPU. Runs one kernel there.

    Raises DeviceError if torchrun has started more processes than there are GPUs.
    """
    if cuda_count():
        return why_dead(resolve("cuda"))
    if torch.backends.mps.is_available():
        return "the GPU of a Mac is used only with --device mps"
    return why_no_cuda() or NO_GPU


@contextmanager
def device_errors(device: torch.device) -> Iterator[None]:
    """Context for a command that computes on `device`: a GPU that is full or has failed raises DeviceError."""
    try:
        select(device)
        yield
    except RuntimeError as error:
        check_alive(device)
        if device.type == "cpu" or not out_of_memory(error):
            raise
        raise DeviceError(f"{device} has too little free memory for this model; use --device cpu") from error


def set_threads(threads: int) -> None:
    """Set the number of threads for tensor arithmetic; 0: one per usable core."""
    torch.set_num_threads(threads or usable_cores())
    renew_threads()  # torch's setting is for this thread and for those that start later
