"""The cores and the memory that this process may use, on its machine or in its container."""

import math
import os
import re
from collections.abc import Iterator
from pathlib import Path

_GROUPS, _MOUNT = Path("/proc/self/cgroup"), Path("/sys/fs/cgroup")


def usable_cores() -> int:
    """Count the cores that this process may use: by its affinity, or by its container's CPU quota if that is lower."""
    cores = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    return max(1, min(cores, math.ceil(min(_cpu_quotas(), default=cores))))


def _cpu_quotas() -> Iterator[float]:
    """Yield the CPU limits, in cores, of the control groups that contain this process."""
    for folder in _groups("cpu"):
        for files in (("cpu.max",), ("cpu.cfs_quota_us", "cpu.cfs_period_us")):  # of versions 2 and 1
            text = " ".join(_read(folder / file) for file in files)
            if limit := re.match(r"([1-9]\d*)\s+([1-9]\d*)", text):  # without limit: "max 100000" or, in version 1, -1
                yield int(limit[1]) / int(limit[2])


def _groups(controller: str) -> Iterator[Path]:
    """Yield the folders of the control groups that contain this process and limit "cpu" or "memory"."""
    for controllers, path in re.findall(r"^\d+:(.*?):(.*)$", _read(_GROUPS), re.MULTILINE):
        if controllers and controller not in controllers.split(","):
            continue
        root = _MOUNT / (controller if controllers else "")  # version 1 has a tree for each controller
        group = root / path.lstrip("/")  # inside a container this folder may not exist: the limit is that of `root`
        yield from (folder for folder in (group, *group.parents) if folder.is_relative_to(root))


def _read(path: Path) -> str:
    """Return the text of a system file; empty if there is none."""
    try:
        return path.read_text(errors="replace")
    except OSError:
        return ""


def physical_memory() -> int:
    """Return the bytes of memory of this machine or container; 2^62 if unknown."""
    try:
        whole = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    except (AttributeError, ValueError):
        whole = 1 << 62
    names = ("memory.max", "memory.limit_in_bytes")  # of cgroup versions 2 and 1
    limits = (_read(folder / name).strip() for folder in _groups("memory") for name in names)
    return min([whole, *(int(limit) for limit in limits if limit.isdigit())])
