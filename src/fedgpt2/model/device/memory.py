"""Measure the memory of a device, and control when freed memory is given back."""

import ctypes
import gc
import resource
import sys
import traceback
from functools import cache

import psutil
import torch

from fedgpt2.model.cuda_graphs import pool_bytes
from fedgpt2.model.device.host_limits import physical_memory
from fedgpt2.system.mps_lock import one_at_a_time

INTERPRETER_BYTES = 700_000_000  # of Python with torch

# parameters of mallopt, from glibc's malloc.h
_M_TRIM_THRESHOLD, _M_MMAP_MAX, _M_ARENA_MAX = -1, -4, -8
_TRIM_ROUNDS = 10  # rounds from one call of malloc_trim to the next; the round after a call pays for new page faults


def peak_memory() -> int:
    """Return the most bytes of memory that this process has used so far."""
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)


def has_own_memory(device: torch.device) -> bool:
    """Whether `device` is a card whose memory is not the host's, so that moving a buffer to the host makes room."""
    return device.type == "cuda" and not getattr(torch.cuda.get_device_properties(device), "is_integrated", False)


def usable_memory(device: torch.device) -> int:
    """Return the bytes that this process can use on `device`: on a GPU, those that other programs leave at present."""
    if device.type == "cuda":
        # for a GPU that shares the host's memory, CUDA counts the cache of files as used
        free = torch.cuda.mem_get_info(device)[0] if has_own_memory(device) else psutil.virtual_memory().available
        return int(free + torch.cuda.memory_reserved(device))
    return int(torch.mps.recommended_max_memory()) if device.type == "mps" else physical_memory()


def held_memory(device: torch.device) -> int:
    """Return the bytes of this process's tensors on a GPU, and of its CUDA graphs."""
    if device.type == "mps":
        return int(torch.mps.current_allocated_memory())
    return int(torch.cuda.memory_allocated(device)) + pool_bytes(device)


def total_memory(device: torch.device) -> int:
    """Return the bytes of memory that `device` has, whoever uses them."""
    return int(torch.cuda.mem_get_info(device)[1]) if device.type == "cuda" else usable_memory(device)


def keep_freed_memory() -> bool:
    """Make malloc reuse freed blocks in every thread instead of returning them to the kernel.

    By default, glibc returns freed blocks over 32 MB to the kernel, and the page faults of new blocks take a third of
    the time of a gradient. The MALLOC_* environment variables help only the main thread, because arenas (heaps) of
    other threads cannot hold blocks over 64 MB. So this function makes all threads share one arena, which only
    `trim_heap_if_due` shrinks. Returns False, without effect, if the C library is not glibc.

    On 2 cores of an AMD EPYC with torch 2.13, a gradient of 124M parameters over 2,048 tokens is then 1.3 to 1.5 times
    as fast.
    """
    if (libc := _glibc()) is None:
        return False
    settings = ((_M_ARENA_MAX, 1), (_M_MMAP_MAX, 0), (_M_TRIM_THRESHOLD, -1))
    return all([libc.mallopt(parameter, value) == 1 for parameter, value in settings])


def trim_heap_if_due(number: int) -> None:
    """Return the free pages of malloc's heap to the kernel if `number`, the round, is a multiple of 10. Blocking.

    The heap fragments: now and then, small blocks split the free block that a large tensor would use again, and the
    heap grows by that tensor. Without trimming, a process would keep the memory of its worst round until it ends.
    Has no effect if the C library is not glibc.
    """
    if number % _TRIM_ROUNDS == 0 and (libc := _glibc()) is not None:
        libc.malloc_trim(ctypes.c_size_t(0))


@one_at_a_time()
def release_memory(device: torch.device) -> None:
    """Give the freed memory of the host and of `device` back, so that another process can use it. Blocking."""
    trim_heap_if_due(0)
    if device.type == "cuda":
        torch.cuda.empty_cache()
    elif device.type == "mps":
        torch.mps.empty_cache()


def release_after(error: BaseException, device: torch.device) -> None:
    """Give back what a computation had allocated before it ran out of memory with `error`. Blocking.

    torch's cache would otherwise keep a shared GPU full. CUDA's libraries allocate outside that cache, without a retry,
    so another process could fail at its next new thread or kernel.
    """
    traceback.clear_frames(error.__traceback__)  # their variables hold the activations
    gc.collect()
    release_memory(device)


@cache
def _glibc() -> ctypes.CDLL | None:
    """Return the C library of this process if it is glibc."""
    libc = ctypes.CDLL(None) if sys.platform == "linux" else None
    return libc if hasattr(libc, "gnu_get_libc_version") else None
