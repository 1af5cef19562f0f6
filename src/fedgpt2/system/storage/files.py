"""Write files durably, lock folders, and provide large buffers that are mapped from files.

After a power cut, a replaced file has either its old or its new content. If memory runs short, the kernel can write
mapped buffers to their files; ordinary memory would need swap space.
"""

import ctypes
import errno
import fcntl
import mmap
import os
import stat
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path

from fedgpt2.errors import DiskFullError, RunDirectoryError

_LOCK = "lock"
_ATTEMPTS = 200  # to take a lock that `is_in_use` is testing
_PAUSE_SECONDS = 0.01  # between two of these


@contextmanager
def disk_errors(path: Path) -> Iterator[None]:
    """Turn an OSError in the `with` block into DiskFullError (full disk) or RunDirectoryError; both name `path`."""
    try:
        yield
    except OSError as error:
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            raise disk_full(path) from error
        raise RunDirectoryError(f"cannot use {path}: {error.strerror or error}") from error


def disk_full(path: Path) -> DiskFullError:
    """Return the error for a disk that has no space left to write `path`."""
    return DiskFullError(
        f"no space left to write {path}; free some space and start again: a run goes on after its last checkpoint"
    )


def state_folder() -> Path:
    """Return the folder for what this user's programs must remember beyond any run. It need not exist."""
    return Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state", "fedgpt2")


def make_private(folder: Path) -> None:
    """Create `folder` for its owner only. An empty one is closed to others too; any other stays. Raises OSError."""
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    if not any(folder.iterdir()):
        keep_to_owner(folder)


def keep_to_owner(folder: Path) -> None:
    """Close a folder to other users, unless one of them owns it, or its file system cannot. Raises OSError."""
    status = folder.stat()
    if status.st_uid != os.geteuid() or status.st_mode & stat.S_ISVTX:  # a sticky one, as /tmp, is meant for all
        return
    try:
        folder.chmod(0o700)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EROFS, errno.ENOTSUP):
            raise


@contextmanager
def exclusive(folder: Path, refusal: str) -> Iterator[bool]:
    """Lock `folder` against other processes that call this function; yields False on a file system without locks.

    Raises RunDirectoryError if another process has the lock; its message is the folder's name and `refusal`.
    """
    with disk_errors(folder):
        make_private(folder)
        file = (folder / _LOCK).open("w+")
    with file:
        for lock in (fcntl.flock, fcntl.lockf):
            try:
                _take(lock, file.fileno())
            except (BlockingIOError, PermissionError) as error:
                raise RunDirectoryError(f"{folder} {refusal}") from error
            except OSError:
                continue
            yield True
            return
        yield False


def _take(lock: Callable[[int, int], object], descriptor: int) -> None:
    """Take the exclusive lock. It waits only for shared ones, which `is_in_use` has for a moment. Raises OSError."""
    for _ in range(_ATTEMPTS):
        with suppress(BlockingIOError, PermissionError):
            lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        lock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)  # raises if another process has the exclusive one
        lock(descriptor, fcntl.LOCK_UN)
        time.sleep(_PAUSE_SECONDS)
    lock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_in_use(folder: Path) -> bool | None:
    """Whether another process is in a block of `exclusive` for `folder`; None on a file system without locks.

    It writes nothing. Raises RunDirectoryError.
    """
    with disk_errors(folder):
        try:
            file = (folder / _LOCK).open("r")
        except FileNotFoundError:
            return False
    with file:
        for lock in (fcntl.flock, fcntl.lockf):
            try:
                lock(file.fileno(), fcntl.LOCK_SH | fcntl.LOCK_NB)
            except (BlockingIOError, PermissionError):
                return True
            except OSError:
                continue
            return False
    return None


@contextmanager
def in_turn(folder: Path) -> Iterator[None]:
    """Create `folder`, and wait until no other process is in such a block for it. Raises RunDirectoryError."""
    with disk_errors(folder):
        folder.mkdir(parents=True, exist_ok=True)
        descriptor = os.open(folder, os.O_RDONLY)
    try:
        with suppress(OSError):  # some network file systems lock no folders
            fcntl.flock(descriptor, fcntl.LOCK_EX)
        yield
    finally:
        os.close(descriptor)


def _flush(descriptor: int) -> None:
    """Make a file's content survive a power cut. Raises OSError.

    On macOS, fsync leaves the data in the drive's cache; F_FULLFSYNC empties that too, if the file system supports it.
    """
    os.fsync(descriptor)
    if (full := getattr(fcntl, "F_FULLFSYNC", None)) is None:
        return
    try:
        fcntl.fcntl(descriptor, full)
    except OSError as error:
        if error.errno not in (errno.ENOTSUP, errno.EOPNOTSUPP, errno.EINVAL, errno.ENOTTY):
            raise


_WRITE_BACK = 1 << 25  # bytes


def write_parts(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o666, *, durable: bool = True) -> None:
    """Write the parts to `path`; flush them to disk if `durable`. `mode` limits the permissions of a new file."""
    with open(path, "wb", buffering=0, opener=partial(os.open, mode=mode)) as file:
        begun = 0  # bytes that the disk has begun to write
        for part in parts:
            view = memoryview(part)
            while view.nbytes:
                view = view[file.write(view) :]
            if durable and hasattr(os, "posix_fadvise") and file.tell() - begun >= _WRITE_BACK:
                # Linux now begins to write these pages to the disk; otherwise the disk would be idle until the fsync
                os.posix_fadvise(file.fileno(), begun, 0, os.POSIX_FADV_DONTNEED)
                begun = file.tell()
        if durable:
            _flush(file.fileno())


def write_durably(path: Path, data: bytes, mode: int = 0o644) -> None:
    """Replace the content of `path` atomically, as `replace_durably` does."""
    replace_durably(path, [data], mode)


def replace_durably(path: Path, parts: Iterable[bytes | memoryview], mode: int = 0o644) -> None:
    """Replace the content of `path` atomically: temporary file, fsync, rename, fsync of the folder."""
    temporary = path.with_name(f".{path.name}.tmp")
    with disk_errors(path):
        write_parts(temporary, parts, mode)
        temporary.chmod(mode)
        temporary.replace(path)
        fsync_folder(path.parent)


def append_line(path: Path, line: bytes, mode: int = 0o644, *, durable: bool = True) -> None:
    """Append a whole line or nothing; flush it to disk if `durable`. Raises OSError.

    (On a nearly full disk, `os.write` may write a part of the line without an error; this part is removed again.)
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, mode)
    try:
        written = os.write(descriptor, line)
        if written < len(line):
            os.ftruncate(descriptor, os.fstat(descriptor).st_size - written)
            raise OSError(errno.ENOSPC, "no space for a whole line")
        if durable:
            _flush(descriptor)
    finally:
        os.close(descriptor)


def end_of(content: bytes, path: Path) -> int:
    """Return where `content` ends in the file, at its last place; 0 if the file lacks it. Raises OSError."""
    if not path.exists() or not path.stat().st_size:
        return 0
    with path.open("rb") as file, mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ) as data:
        place = data.rfind(content)
        return place + len(content) if place >= 0 else 0


def fsync_folder(folder: Path) -> None:
    """Make renames inside `folder` durable."""
    descriptor = os.open(folder, os.O_RDONLY)
    try:
        _flush(descriptor)
    finally:
        os.close(descriptor)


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


_MOUNTS = Path("/proc/self/mountinfo")


def memory_backed(folder: Path) -> bool:
    """Whether files in `folder` are kept in memory; False if the system does not tell."""
    return file_system(folder) in ("tmpfs", "ramfs")


def existing(folder: Path) -> Path:
    """Return `folder`, or its closest parent that exists."""
    while not folder.exists():
        folder = folder.parent
    return folder


def file_system(folder: Path) -> str:
    """The type of the file system that holds `folder`, such as "ext4"; "unknown" if the system does not tell."""
    device = existing(folder).stat().st_dev
    name = f"{os.major(device)}:{os.minor(device)}"
    try:
        mounts = _MOUNTS.read_text().splitlines()
    except OSError:
        return "unknown"
    fields = (line.split() for line in mounts)  # id, parent, device, …, "-", file system, …
    return next((parts[parts.index("-") + 1] for parts in fields if parts[2] == name), "unknown")


# --- Find a file or folder that has moved together with its project. The caller must check what is in it.

_MAX_DEPTH = 4  # of either path below the project's folder


def moved_to(former: str, near: Path, exists: Callable[[Path], bool] = os.path.exists) -> list[Path]:
    """Return the existing paths that end like the path `former`, and begin at `near` or a folder above it.

    Those that share more with `former` come first. `exists` tests a path, which may be a pattern.
    """
    names = [name for name in Path(former).parts if name not in (os.sep, os.pardir)][-_MAX_DEPTH:]
    roots = [near.resolve(), *near.resolve().parents[:_MAX_DEPTH]]
    places = (root.joinpath(*names[first:]) for first in range(len(names)) for root in roots)
    return list(dict.fromkeys(filter(exists, places)))
