"""Recognise a device that has run out of memory, or that no longer computes."""

import re
import warnings

import torch

from fedgpt2.errors import DeviceError
from fedgpt2.model.device.nvidia import why_no_kernels
from fedgpt2.system.mps_lock import one_at_a_time


def first_line(error: BaseException) -> str:
    """Return the first line of an error's message, at most 300 characters; torch's messages have many lines."""
    return (str(error).strip().splitlines() or [""])[0][:300]


def out_of_memory(error: BaseException) -> bool:
    """Whether `error` says that a device or the host had too little memory. Only CUDA's allocator has its own class."""
    said = re.search("out of memory|can't allocate memory|ALLOC_FAILED", str(error))
    return isinstance(error, MemoryError | torch.OutOfMemoryError) or said is not None


@one_at_a_time()
def check_alive(device: torch.device) -> None:
    """Run one kernel on `device`, at the start or after an error; raise DeviceError if it does not compute.

    After an error such as an illegal address, every CUDA call fails until the process ends.
    """
    if device.type != "cpu" and (cause := why_dead(device)):
        raise DeviceError(cause)


def why_dead(device: torch.device) -> str:
    """Run one kernel on `device`; return why that fails, with advice. Empty if it works, or if the device is full."""
    try:
        with warnings.catch_warnings(action="ignore"):  # torch has twenty lines for a GPU without kernels
            torch.ones(1, device=device).add_(1).item()
    except RuntimeError as error:
        if "no kernel image" in str(error):
            return why_no_kernels(device)
        if not out_of_memory(error):
            remedy = "start the program again; if that fails too, check the GPU and its driver"
            return f"{device} no longer computes ({first_line(error)}): {remedy}"
    return ""
