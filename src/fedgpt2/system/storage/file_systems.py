"""Find out on which kind of file system a folder lies."""

import os
from pathlib import Path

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
