"""Pinned (page-locked) host memory, for bytes that are copied to or from a GPU."""

import ctypes
import logging
import mmap
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache

import torch
from torch import Tensor

_LOGGER = logging.getLogger(__name__)
_PORTABLE = 0x1  # a flag of cudaHostRegister


def host_buffer(size: int, device: torch.device | None = None) -> Tensor:
    """Allocate `size` bytes (uint8) on the host; pinned (page-locked) if `device` is a CUDA device.

    A GPU reads and writes pinned memory directly, without work for the CPU. Pinning is slow, so keep the buffer.
    If the driver pins no more, which under WSL2 may be after 0.5 to 1 GiB, the memory is ordinary, and copies slower.
    """
    if device is not None and device.type == "cuda":
        _pin_exact_sizes()
        try:
            return torch.empty(size, dtype=torch.uint8, pin_memory=True)
        except RuntimeError:  # drivers say "out of memory" or "invalid argument"; a dead GPU fails at its next kernel
            _LOGGER.info("the driver pins no further %d bytes; copies to and from %s take longer", size, device)
    return torch.empty(size, dtype=torch.uint8)


@cache
def _pin_exact_sizes() -> None:
    """Keep torch from caching large pinned buffers, for which it rounds them up to a power of two."""
    if torch.__version__ < "2.13":  # earlier releases reject the setting
        return
    own = os.environ.get("PYTORCH_CUDA_ALLOC_CONF") or os.environ.get("PYTORCH_ALLOC_CONF")
    torch._C._accelerator_setAllocatorSettings(",".join(filter(None, ("pinned_max_cached_size_mb:256", own))))


def lasting_zeros(size: int, device: torch.device) -> Tensor:
    """Like `host_buffer`, for a CUDA `device`, but the bytes are zeros, and return to the system when they are freed.

    Before 2.13, torch rounds a pinned buffer up to a power of two, and keeps it for good.
    """
    memory = (ctypes.c_uint8 * size).from_buffer(mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE))
    if _register(memory, device):
        _LOGGER.info("the driver pins no further %d bytes; copies to and from %s take longer", size, device)
    return torch.frombuffer(memory, dtype=torch.uint8)


def pin_in_place(memory: "ctypes.Array[ctypes.c_uint8]", device: torch.device) -> None:
    """Pin mapped memory for a CUDA `device`, until `memory` is freed. If the driver refuses, copies are slower."""
    if error := _register(memory, device):
        _LOGGER.warning("%s cannot pin shared memory (CUDA error %d), so its copies take longer", device, error)


def _register(memory: "ctypes.Array[ctypes.c_uint8]", device: torch.device) -> int:
    """Pin `memory` until it is freed; return 0, or CUDA's code of the error."""
    runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    address = ctypes.addressof(memory)

    def unpin() -> None:
        with torch.cuda.device(device):  # or the calling thread would create a context on the first GPU
            runtime.cudaHostUnregister(address)

    with torch.cuda.device(device):
        error = int(runtime.cudaHostRegister(address, len(memory), _PORTABLE))
    if not error:
        weakref.finalize(memory, unpin).atexit = False
        return 0
    with suppress(RuntimeError):  # CUDA reports the same error once more, at this thread's next kernel
        torch.ones(1, device=device)
    return error


@cache
def copy_stream(device: torch.device) -> torch.cuda.Stream:
    """Return the stream for copies that run beside other work.

    It is kept, because torch has only a few, and the next one might be that of a graph's capture.
    """
    return torch.cuda.Stream(device)  # type: ignore[no-untyped-call]


class PinnedPool:
    """Reusable buffers in the host's memory, at most `limit` bytes in all; further ones come from `otherwise`.

    The kernel writes a buffer that is mapped from a file to the disk about twice a minute; these are never written.
    """

    def __init__(self, device: torch.device, limit: int, otherwise: Callable[[str, int], memoryview]) -> None:
        """`device`: see `host_buffer`; `otherwise` works as `lease` does."""
        self._device = device
        self._limit = limit
        self._otherwise = otherwise
        self._buffers: dict[str, Tensor] = {}
        self._lock = threading.Lock()

    def lease(self, owner: str, size: int) -> memoryview:
        """Return `size` bytes of the buffer of `owner` (any name). Blocking; raises what `otherwise` raises."""
        with self._lock:
            if owner not in self._buffers and 0 < size <= self._limit - sum(map(len, self._buffers.values())):
                self._buffers[owner] = host_buffer(size, self._device)
            buffer = self._buffers.get(owner)
        return self._otherwise(owner, size) if buffer is None or len(buffer) < size else buffer[:size].numpy().data
