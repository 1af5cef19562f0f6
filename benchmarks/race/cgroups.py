"""Limit, count and end all processes of an emulated machine, through a control group of Linux. Needs root."""

import os
import signal
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

import psutil

_VERSION_1 = Path("/sys/fs/cgroup/cpu")
_VERSION_2 = Path("/sys/fs/cgroup")
_PERIOD = 40_000  # microseconds; a machine stands still for the rest of each once it has had its share


@dataclass(frozen=True)
class ControlGroup:
    """A command with all its descendants."""

    members: Path  # the kernel's list of their ids

    @property
    def inside(self) -> list[str]:
        """The words before a command that runs in the group."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.members)]

    def cpu_seconds(self) -> float:
        """Return the processor time of the present processes, and of their children that have ended."""
        total = 0.0
        for pid in self._pids():
            with suppress(psutil.NoSuchProcess):
                times = psutil.Process(pid).cpu_times()
                total += times.user + times.system + times.children_user + times.children_system
        return total

    def kill(self) -> None:
        """End all processes, and wait until they are gone."""
        while self._pids():
            self.send(signal.SIGKILL)
            time.sleep(0.1)

    def send(self, number: signal.Signals) -> None:
        """Send a signal to all processes."""
        for pid in self._pids():
            with suppress(ProcessLookupError):
                os.kill(pid, number)

    def _pids(self) -> list[int]:
        return [int(word) for word in self.members.read_text().split()]


@contextmanager
def control_group(name: str, core_share: float) -> Iterator[ControlGroup]:
    """Yield a new group, whose processes end with it.

    They get no more than their share, even on an idle core. Their high weight leaves other programs only the rest.
    """
    quota = round(core_share * _PERIOD)
    if _VERSION_1.is_dir():
        folder = _VERSION_1 / name
        limits = {"cpu.cfs_period_us": str(_PERIOD), "cpu.cfs_quota_us": str(quota), "cpu.shares": "262144"}
    else:
        folder = _VERSION_2 / name
        limits = {"cpu.max": f"{quota} {_PERIOD}", "cpu.weight": "10000"}
    folder.mkdir()
    group = ControlGroup(folder / "cgroup.procs")
    try:
        for file, value in limits.items():
            (folder / file).write_text(value)
        yield group
    finally:
        group.kill()
        folder.rmdir()
