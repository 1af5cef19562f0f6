"""Segments of memory that one process writes, and other processes of the same user read. Linux only.

A segment is a sealed memfd (`man 2 memfd_create`). It has no name, so a process can only be handed its descriptor. It
takes no room in /dev/shm, and the kernel frees it with the last process that has it, also after `kill -9`.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import weakref

import numpy as np
import torch

from fedgpt2.system.storage.pinned import pin_in_place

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
        """Let a CUDA `device` write directly to a created segment, if its driver allows it. The first call blocks."""
        if device.type == "cuda" and not self._pin_tried:
            self._pin_tried = True
            pin_in_place(self._memory, device)
