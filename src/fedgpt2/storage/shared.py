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

from fedgpt2.storage.pinned import pin_in_place

__all__ = ["Segment"]

_SEAL_FUTURE_WRITE = 0x10  # of Linux 5.1: only mappings that exist already can write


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
        if not hasattr(os, "memfd_create"):
            raise OSError(errno.ENOSYS, "this build of Python lacks memfd_create")
        descriptor = os.memfd_create("fedgpt2", os.MFD_CLOEXEC | os.MFD_ALLOW_SEALING)
        try:
            os.fchmod(descriptor, 0o400)
            os.posix_fallocate(descriptor, 0, size)  # a later lack of memory would be a SIGBUS
            segment = cls(descriptor, writable=True)
            fcntl.fcntl(descriptor, fcntl.F_ADD_SEALS, fcntl.F_SEAL_SHRINK | fcntl.F_SEAL_GROW | _SEAL_FUTURE_WRITE)
        finally:
            os.close(descriptor)
        return segment

    @classmethod
    def attach(cls, descriptor: int) -> "Segment":
        """Map another process's segment for reading. Raises OSError if `descriptor` is anything else."""
        # reading beyond the end of a file that has shrunk would kill this process
        cannot_shrink = fcntl.fcntl(descriptor, fcntl.F_GET_SEALS) & fcntl.F_SEAL_SHRINK
        if not cannot_shrink or not os.fstat(descriptor).st_size:
            raise OSError(errno.EINVAL, "not a sealed segment")
        return cls(descriptor, writable=False)

    def pin(self, device: torch.device) -> None:
        """Let a CUDA `device` copy from or to the segment directly, if its driver allows it. The first call blocks."""
        if device.type == "cuda" and not self._pin_tried:
            self._pin_tried = True
            pin_in_place(self._memory, device, writable=self._writable)
