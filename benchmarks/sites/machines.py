"""The machines of a run: each has a home link, an empty home folder and one thread. Needs root."""

import os
import resource
import signal
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

import psutil

from benchmarks.home_links import namespaces
from benchmarks.race.machines import DOWN, POLL_SECONDS, UP, environment
from benchmarks.sites import SitesError

_PATIENCE = 3 * 3600  # seconds for a whole run


@dataclass(frozen=True)
class Machine:
    """A place for commands."""

    network: namespaces.Machine
    home: Path


@dataclass(frozen=True)
class Command:
    """A program that a user would have started."""

    process: subprocess.Popen[bytes]
    log: Path

    def has_ended(self) -> bool:
        """Whether the program is done. Raises SitesError if it has failed."""
        code = self.process.poll()
        if code:
            raise SitesError(f"a program has ended with code {code}: see {self.log}")
        return code == 0


def _ended_cpu_seconds() -> float:
    usage = resource.getrusage(resource.RUSAGE_CHILDREN)
    return usage.ru_utime + usage.ru_stime


@dataclass
class Group:
    """The machines, the host first, and all commands that they were given."""

    machines: Sequence[Machine]
    commands: list[Command] = field(default_factory=list)
    began: float = field(default_factory=time.monotonic)
    earlier_cpu_seconds: float = field(default_factory=_ended_cpu_seconds)

    def start(self, machine: Machine, words: Sequence[str], variables: Mapping[str, str]) -> Command:
        """Start a command in the machine's home folder."""
        log = machine.home / f"command-{len(self.commands)}.log"
        with log.open("w") as output:
            process = subprocess.Popen(
                [*machine.network.inside, *words],
                cwd=machine.home,
                env={**environment(machine.home), "OMP_NUM_THREADS": "1", **variables},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,  # as from a terminal of its own, which Linux schedules separately
            )
        self.commands.append(Command(process, log))
        return self.commands[-1]

    def wait(self, condition: Callable[[], object]) -> None:
        """Wait until `condition` holds. Raises SitesError if any command fails, or if all have ended before."""
        while True:
            have_ended = [command.has_ended() for command in self.commands]
            if condition():
                return
            if all(have_ended) or time.monotonic() > self.began + _PATIENCE:
                raise SitesError(f"the run does not go on: see {self.commands[-1].log}")
            time.sleep(POLL_SECONDS)

    def costs(self) -> dict[str, int]:
        """Return what the run has cost so far. The bytes are those of all links, with the headers of their packets."""
        cpu_seconds = _ended_cpu_seconds() - self.earlier_cpu_seconds
        for process in psutil.Process().children(recursive=True):
            with suppress(psutil.NoSuchProcess):
                times = process.cpu_times()
                cpu_seconds += times.user + times.system + times.children_user + times.children_system
        return {
            "seconds": round(time.monotonic() - self.began),
            "cpu_seconds": round(cpu_seconds),
            "bytes": sum(machine.network.sent_bytes() for machine in self.machines),
            "commands": len(self.commands),
        }

    def kill(self) -> None:
        """End all programs in the machines' namespaces."""
        for machine in self.machines:
            for pid in subprocess.check_output(["ip", "netns", "pids", machine.network.name]).split():
                with suppress(ProcessLookupError):
                    os.kill(int(pid), signal.SIGKILL)
        for command in self.commands:
            command.process.kill()  # it may not have entered its namespace yet
            command.process.wait()


@contextmanager
def group_in(homes: Sequence[Path]) -> Iterator[Group]:
    """Yield a machine for each home folder. They reach only each other. Raises SitesError."""
    if os.geteuid():
        raise SitesError("the benchmark needs root, for its network namespaces")
    with namespaces.homes(len(homes), DOWN, UP) as (_, *networks):
        group = Group(list(map(Machine, networks, homes)))
        try:
            yield group
        finally:
            group.kill()
