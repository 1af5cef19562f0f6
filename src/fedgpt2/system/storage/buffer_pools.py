"""Reusable large buffers, in ordinary memory or mapped from files.

If memory runs short, the kernel can write mapped buffers to their files; ordinary memory would need swap space.
"""

import ctypes
import mmap
import os
import sys
import tempfile
import threading
from pathlib import Path

from fedgpt2.system.storage.files import disk_errors


class MemoryPool:
    """Reusable buffers in ordinary memory, one for each `owner` (any name); for simulations and benchmarks."""

    def __init__(self) -> None:
        self._buffers: dict[str, mmap.mmap] = {}
        self._lock = threading.Lock()

    def lease(self, owner: str, size: int) -> memoryview:
        """Return the first `size` bytes of the owner's buffer, with the content that they had before.

        If the buffer is too small, a new one replaces it; views of the old one stay valid.
        """
        return memoryview(self._buffer(owner, size))[:size]

    def take(self, size: int) -> memoryview:
        """Return a new buffer without an owner, which is freed with the last view of it. Raises as `lease`."""
        return memoryview(self._create(size))

    def close(self) -> None:
        """Drop all buffers; each is freed with the last view of it."""
        with self._lock:
            self._buffers.clear()

    def _buffer(self, owner: str, size: int) -> mmap.mmap:
        with self._lock:
            buffer = self._buffers.get(owner)
            if buffer is None or len(buffer) < size:
                self._buffers.pop(owner, None)  # free it before a larger one is created
                buffer = self._buffers[owner] = self._create(size)
            return buffer

    def _create(self, size: int) -> mmap.mmap:
        return mmap.mmap(-1, size)


_POPULATE_WRITE = 23  # MADV_POPULATE_WRITE of Linux 5.14: map all pages for writing now
_ZEROS = bytes(1 << 20)


class BufferPool(MemoryPool):
    """Reusable buffers mapped from unnamed files in `folder`; the system deletes these files when the process ends."""

    def __init__(self, folder: Path) -> None:
        """`folder` is created with the first buffer."""
        super().__init__()
        self._folder = folder

    def lease(self, owner: str, size: int) -> memoryview:
        """As `MemoryPool.lease`. The memory is mapped in advance, so that writing to it never waits for the disk.

        Blocking. Raises RunDirectoryError, and DiskFullError if the disk has too little space. The space is reserved at
        once, because on a full disk, writing to a mapped page would kill the process (SIGBUS).
        """
        buffer = self._buffer(owner, size)
        if sys.platform == "linux":
            _populate(buffer, size)
        return memoryview(buffer)[:size]

    def _create(self, size: int) -> mmap.mmap:
        with disk_errors(self._folder):
            self._folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self._folder, buffering=0) as file:
                _reserve(file.fileno(), size)
                return mmap.mmap(file.fileno(), size)


def _populate(buffer: mmap.mmap, size: int) -> None:
    """Map all pages for writing now. If the kernel is too old for that, it maps each page when it is written.

    `mmap.madvise` does the same, but no other thread can run meanwhile, because it holds Python's global lock (GIL).
    """
    start = ctypes.addressof(ctypes.c_char.from_buffer(buffer))
    ctypes.CDLL(None).madvise(ctypes.c_void_p(start), ctypes.c_size_t(size), _POPULATE_WRITE)


def _reserve(descriptor: int, size: int) -> None:
    """Extend the file to `size` bytes and reserve their space on the disk. Raises OSError."""
    if hasattr(os, "posix_fallocate"):
        os.posix_fallocate(descriptor, 0, size)
        return
    for start in range(0, size, len(_ZEROS)):  # macOS
        os.pwrite(descriptor, _ZEROS[: size - start], start)
