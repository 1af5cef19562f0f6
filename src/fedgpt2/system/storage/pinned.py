"""Host memory for bytes that are copied to or from a device, and segments that other processes read."""

import ctypes
import errno
import fcntl
import logging
import mmap
import os
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import cache

import numpy as np
import torch
from torch import Tensor

_LOGGER = logging.getLogger(__name__)
_PORTABLE = 0x1  # flags of cudaHostRegister
_READ_ONLY = 0x8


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


def pin_in_place(memory: "ctypes.Array[ctypes.c_uint8]", device: torch.device, *, writable: bool) -> None:
    """Pin mapped memory for a CUDA `device`, until `memory` is freed. If the driver refuses, copies are slower."""
    runtime = torch.cuda.cudart()  # type: ignore[no-untyped-call]
    address = ctypes.addressof(memory)

    def unpin() -> None:
        with torch.cuda.device(device):  # or the calling thread would create a context on the first GPU
            runtime.cudaHostUnregister(address)

    with torch.cuda.device(device):
        error = int(runtime.cudaHostRegister(address, len(memory), _PORTABLE if writable else _PORTABLE | _READ_ONLY))
    if not error:
        weakref.finalize(memory, unpin).atexit = False
        return
    _LOGGER.warning("%s cannot pin shared memory (CUDA error %d), so its copies take longer", device, error)
    with suppress(RuntimeError):  # CUDA reports the same error once more, at this thread's next kernel
        torch.ones(1, device=device)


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


# --- Segments of memory that one process writes, and other processes of the same user read. Linux only.
# A segment is a sealed memfd (`man 2 memfd_create`). It has no name, so a process can only be handed its descriptor. It
# takes no room in /dev/shm, and the kernel frees it with the last process that has it, also after `kill -9`.

# Python builds for old kernels, such as conda's, lack these constants and `os.memfd_create`.
_CLOSE_ON_EXEC = 0x1
_ALLOW_SEALING = 0x2
_ADD_SEALS = 1033
_GET_SEALS = 1034
_SEAL_SHRINK = 0x2
_SEAL_GROW = 0x4
_SEAL_FUTURE_WRITE = 0x10  # of Linux 5.1: only mappings that exist already can write


def create_memfd() -> int:
    """Return the descriptor of an empty memfd that can be sealed. Raises OSError."""
    libc = ctypes.CDLL(None, use_errno=True)
    if not hasattr(libc, "memfd_create"):
        raise OSError(errno.ENOSYS, "this system's C library lacks memfd_create")
    descriptor: int = libc.memfd_create(b"fedgpt2", _CLOSE_ON_EXEC | _ALLOW_SEALING)
    if descriptor < 0:
        number = ctypes.get_errno()
        raise OSError(number, os.strerror(number))
    return descriptor


class Segment:
    """A mapped segment; `bytes` is its content, uint8. Views of it stay valid after this object is gone.

    Its creator can change it at any time, so a reader must copy what it wants to check.
    """

    def __init__(self, descriptor: int, *, writable: bool) -> None:
        """Map all of a memfd; the caller keeps its `descriptor`. Use `create` or `attach`."""
        mapping = mmap.mmap(descriptor, 0, access=mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ)
        self.descriptor = os.dup(descriptor)
        weakref.finalize(self, os.close, self.descriptor)
        # torch has no read-only tensors, so it gets the memory by its address; the kernel still forbids writing
        address = np.frombuffer(mapping, np.uint8).ctypes.data
        self._memory = (ctypes.c_uint8 * len(mapping)).from_address(address)
        vars(self._memory)["mapping"] = mapping
        self.bytes = np.frombuffer(memoryview(self._memory), np.uint8)
        self._writable = writable
        self._pin_tried = False

    @classmethod
    def create(cls, size: int) -> "Segment":
        """Allocate `size` bytes that only this process can write. Blocking. Raises OSError."""
        descriptor = create_memfd()
        try:
            os.fchmod(descriptor, 0o400)
            os.posix_fallocate(descriptor, 0, size)  # a later lack of memory would be a SIGBUS
            segment = cls(descriptor, writable=True)
            fcntl.fcntl(descriptor, _ADD_SEALS, _SEAL_SHRINK | _SEAL_GROW | _SEAL_FUTURE_WRITE)
        finally:
            os.close(descriptor)
        return segment

    @classmethod
    def attach(cls, descriptor: int) -> "Segment":
        """Map another process's segment for reading. Raises OSError if `descriptor` is anything else."""
        # reading beyond the end of a file that has shrunk would kill this process
        cannot_shrink = fcntl.fcntl(descriptor, _GET_SEALS) & _SEAL_SHRINK
        if not cannot_shrink or not os.fstat(descriptor).st_size:
            raise OSError(errno.EINVAL, "not a sealed segment")
        return cls(descriptor, writable=False)

    def pin(self, device: torch.device) -> None:
        """Let a CUDA `device` copy from or to the segment directly, if its driver allows it. The first call blocks."""
        if device.type == "cuda" and not self._pin_tried:
            self._pin_tried = True
            pin_in_place(self._memory, device, writable=self._writable)
