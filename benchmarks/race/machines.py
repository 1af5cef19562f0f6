"""The machines of a heat. Each has a home link, a share of one core, and an empty home folder.

Links are slowed by the same share. So a heat is the race of whole cores on full links, in slow motion. On a GPU, each
machine has the card and all cores for its share of the time.
"""

import math
import os
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import cycle
from pathlib import Path

from huggingface_hub.constants import HF_HUB_CACHE

from benchmarks import ROOT
from benchmarks.home_links import namespaces
from benchmarks.race import RaceError
from benchmarks.race.cgroups import ControlGroup, control_group
from benchmarks.race.heats import Heat
from benchmarks.race.table import run_folder
from benchmarks.race.turns import taking_turns

DOWN = 100  # Mbit/s
UP = 20
POLL_SECONDS = 0.2
PATIENCE = 600  # seconds that a contestant may take beyond its time limit
_MOST_LOAD = 0.96  # of a core; the rest is for the links and the watching


@dataclass(frozen=True)
class Machine:
    """A place for one command."""

    network: namespaces.Machine
    group: ControlGroup
    cores: Sequence[int]
    gpu: str  # as in CUDA_VISIBLE_DEVICES; empty: none
    core_share: float
    home: Path
    checkout: Path


class Program:
    """`python -m WORDS` on a machine. It starts at once, and ends with the machine at the latest."""

    def __init__(self, machine: Machine, words: Sequence[str], variables: Mapping[str, str]) -> None:
        self.log = machine.home / "log"
        self._machine = machine
        self._began = time.monotonic()
        # The control group comes first, because a network namespace has another /sys.
        place = [*machine.group.inside, *machine.network.inside, "taskset", "-c", ",".join(map(str, machine.cores))]
        with self.log.open("w") as log:
            self.process = subprocess.Popen(
                [*place, sys.executable, "-m", *words],
                cwd=machine.home,
                env={**environment(machine.home, machine.checkout), "CUDA_VISIBLE_DEVICES": machine.gpu, **variables},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    @property
    def seconds(self) -> float:
        """The time since the start of the command, in seconds of a whole core."""
        return (time.monotonic() - self._began) * self._machine.core_share

    def is_running(self) -> bool:
        """Whether the command still runs. Raises RaceError if it has failed."""
        code = self.process.poll()
        if code:
            raise RaceError(f"a program has ended with code {code}: see {self.log}")
        return code is None

    def used_share(self) -> float:
        """Return the share of a core that the running command has used since its start."""
        return round(self._machine.group.cpu_seconds() / (time.monotonic() - self._began), 4)


def environment(home: Path, checkout: Path = ROOT) -> dict[str, str]:
    """Return the variables of a new user, who has a checkout and the hub's cache, but cannot reach the hub."""
    inherited = [os.path.abspath(path) for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]
    return {
        **{name: os.environ[name] for name in ("PATH", "LD_LIBRARY_PATH") if name in os.environ},
        "HOME": str(home),
        "HF_HUB_CACHE": os.path.abspath(HF_HUB_CACHE),
        "HF_HUB_OFFLINE": "1",
        "PYTHONPATH": os.pathsep.join([str(checkout / "src"), str(ROOT), *inherited]),
    }


def usable_cores() -> list[int]:
    """Return the numbers of the cores on which this process may run."""
    return sorted(os.sched_getaffinity(0))


def largest_share(machines: int, *, on_gpu: bool = False) -> float:
    """Return the largest share of a core, or of the GPU, that so many machines can have at once."""
    if on_gpu:
        return 1 / machines
    return round(_MOST_LOAD / math.ceil(machines / len(usable_cores())), 3)


@contextmanager
def machines_for(heat: Heat, folder: Path) -> Iterator[list[list[Machine]]]:
    """Yield the machines of each contestant, its host first, with their homes below `folder`. Raises RaceError."""
    if os.geteuid():
        raise RaceError("the race needs root, for its network namespaces and control groups")
    places = cycle([usable_cores()] if heat.on_gpu else [[core] for core in usable_cores()])
    gpu = os.environ.get("CUDA_VISIBLE_DEVICES", "0").partition(",")[0] if heat.on_gpu else ""
    share = heat.share
    with ExitStack() as stack:
        groups = []
        for number, contestant in enumerate(heat.contestants):
            links = namespaces.homes(contestant.machines, DOWN * share, UP * share, contestant.round_trip / share)
            _, *networks = stack.enter_context(links)
            checkout = Path(contestant.checkout or ROOT).resolve()
            machines = []
            for index, network in enumerate(networks):
                home = run_folder(folder, number) / (f"friend{index}" if index else "host")
                home.mkdir(parents=True)
                cores = next(places)
                group = stack.enter_context(control_group(network.name, len(cores) if heat.on_gpu else share))
                machines.append(Machine(network, group, cores, gpu, share, home, checkout))
            groups.append(machines)
        if heat.on_gpu:
            stack.enter_context(taking_turns([machine.group for machines in groups for machine in machines], share))
        yield groups
