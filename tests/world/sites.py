"""Runs with sites, whose machines and faults are drawn from a seed. With exact codecs, neither may change a weight."""

import asyncio
import hashlib
import random
from collections import defaultdict
from dataclasses import dataclass

from safetensors.numpy import load_file

import fedgpt2
from tests.world import invariants
from tests.world.machines import Costs, play

OFF = {"privacy.epsilon": "off"}
EXACT = {"codec.gradient": "fp32", "codec.state": "fp32", "codec.update": "none", **OFF}
HOST = 0  # the number of the host's machine; the other sites follow
ALL = -1  # in place of a machine's number
FAULTS = ("kill", "kill", "ctrl-c", "outage", "sleep")
_PRESET = "1x2x32x512x300"  # its context has room for rows that the usual sequence of fine-tuning would cut
_SPEED = 2000  # tokens a second
_LINK = 4  # home links
_COSTS = Costs(first_gradient=2.0, step_tokens=200, checkpoint=0.5)
_LIMIT = 3000  # seconds, after which a run counts as endless
_POLL_SECONDS = 0.1


@dataclass(frozen=True)
class Recipe:
    """A command with `--data.sites`, and the data of its sites: all that decides the weights."""

    data: tuple[tuple[int, int], ...]  # for each site its rows and their characters; see `Library.own_data`
    flags: tuple[tuple[str, object], ...]
    is_listed: bool = False  # `validator --axons` and `miner`, in place of `train` and `join`


RECIPES = {
    "a slow site with most of the data": Recipe(((60, 24), (600, 24), (12, 24)), (("epochs", 2),)),
    "a site with rows ten times as long": Recipe(((80, 24), (30, 450), (60, 24)), (("epochs", 2), ("lora.rank", 4))),
    "an early stop": Recipe(((24, 24), (30, 24), (24, 24), (5, 24)), (("optimizer.lr", 0.1),)),
    "listed sites, one with plain text": Recipe(((100, 24), (0, 12_000), (50, 60)), (("epochs", 2),), is_listed=True),
}


@dataclass(frozen=True)
class Fault:
    """A `kill` or `ctrl-c` ends with a new start of the same command. With `ALL`, each machine has its own length."""

    progress: float  # the share of the run's rounds that must be done before it
    delay: float  # seconds from then on
    kind: str
    machine: int
    seconds: float  # until it heals


@dataclass(frozen=True)
class Trouble:
    """All that may differ between two runs of a recipe."""

    speeds: tuple[float, ...] = ()  # of the machines, as factors
    links: tuple[float, ...] = ()
    arrivals: tuple[float, ...] = ()  # seconds
    faults: tuple[Fault, ...] = ()
    checkpoints: int = 0  # rounds between two, which a kill can undo; 0: as the host decides
    seed: int = 0


@dataclass(frozen=True)
class Outcome:
    weights: str  # digest of the export
    rounds: list[str]  # digests of the weights after each
    struck: int  # faults that have met a running program
    problems: list[str]


def draw_trouble(seed):
    """Return the name of a recipe, and its trouble. The second site is always slow."""
    draw = random.Random(seed)  # noqa: S311
    name = list(RECIPES)[seed % len(RECIPES)]
    machines = range(len(RECIPES[name].data) + RECIPES[name].is_listed)

    def between(low, high):
        return round(low * (high / low) ** draw.random(), 2)

    def fault(kind, machine):
        progress = draw.choice([0.0, 1.0, *(round(draw.random(), 2) for _ in range(6))])
        return Fault(progress, between(0.05, 1 if progress == 1 else 10), kind, machine, between(0.5, 90))

    slow = 1 + RECIPES[name].is_listed
    speeds = tuple(between(0.05, 0.2) if machine == slow else between(0.5, 4) for machine in machines)
    links = tuple(between(0.3, 10) for _ in machines)
    arrivals = tuple(draw.choice([0, between(1, 30)]) for _ in machines)
    faults = [fault("kill", HOST), fault("kill", slow), fault(draw.choice(["kill", "ctrl-c"]), ALL)]
    faults += [fault(draw.choice(FAULTS), draw.choice([HOST, *machines])) for _ in range(draw.randint(3, 7))]
    return name, Trouble(speeds, links, arrivals, tuple(faults), draw.choice([0, 4, 9]), seed)


def base_of(library):
    """Return the folder of the model that sites fine-tune."""
    return library.base(20_000, preset=_PRESET)


def weights_in(folder):
    """Return a digest of the tensors of an export."""
    (file,) = folder.glob("*.safetensors")
    tensors = sorted(load_file(file).items())
    return hashlib.sha256(b"".join(name.encode() + values.tobytes() for name, values in tensors)).hexdigest()


def run_sites(recipe, trouble, library, folder, rounds=0, log=None):
    """Play a recipe in `folder`, and check the invariants. `rounds`: those of its undisturbed run."""
    files = [library.own_data(site, *data) for site, data in enumerate(recipe.data)]
    flags = EXACT | dict(recipe.flags) | {"model.init": base_of(library), "data.sites": len(files)}
    flags["checkpoint.every"] = trouble.checkpoints

    async def scene(world):
        stage = _Stage(world, recipe, trouble, files, flags)
        await stage.play(rounds)
        return stage

    stage = play(scene, folder, trouble.seed, log)
    host = stage.machines[HOST]
    run = fedgpt2.open_run(host.folder)
    records = list(run.records())
    if recipe.is_listed:  # only `train` exports by itself
        fedgpt2.export(run, host.folder / "export")
    weights = weights_in(host.folder / "export")
    problems = [*host.world.errors, *host.world.failures, *invariants.sites_safety(records, flags.get("epochs"))]
    if not run.finished:
        problems.append("the run is not finished")
    for site in stage.present:
        if [weights_in(file.parent) for file in site.folder.glob("**/models/*/*.safetensors")] != [weights]:
            problems.append(f"{site.name} did not get the exported weights")
    return Outcome(weights, [record.model for record in records], stage.struck, problems)


class _Stage:
    """Starts the programs, and lets the faults strike; those of one machine take turns."""

    def __init__(self, world, recipe, trouble, files, flags):
        self._world = world
        self._recipe = recipe
        self._trouble = trouble
        self._files = [None, *files] if recipe.is_listed else files
        self._flags = flags
        self._turns = defaultdict(asyncio.Lock)
        self._healed = {}  # machine -> the time at which its last fault ended
        self.machines = [self._machine(number) for number in range(len(self._files))]
        self.struck = 0
        self.present = []  # the sites that were well when the last round ended, and from then on

    def _machine(self, number):
        trouble = self._trouble
        speed = trouble.speeds[number] if trouble.speeds else 1
        link = trouble.links[number] if trouble.links else 1
        machine = self._world.machine(f"site{number}" if number else "host", speed * _SPEED, link * _LINK)
        machine.costs = _COSTS
        return machine

    async def play(self, rounds):
        host, *sites = self.machines
        arrivals = self._trouble.arrivals or [0] * len(self.machines)
        async with asyncio.TaskGroup() as tasks:
            for machine, seconds in zip(self.machines, arrivals, strict=True):
                tasks.create_task(self._arrive(machine, seconds))
            for fault in sorted(self._trouble.faults, key=lambda fault: fault.progress):
                while not (self._has_reached(fault.progress * rounds) or self._is_over):  # noqa: ASYNC110
                    await asyncio.sleep(_POLL_SECONDS)
                tasks.create_task(self._strike(fault))
        await host.wait(_LIMIT - self._world.now)
        if host.runs:
            self._world.errors.append("the run does not end")
        self.present = [site for site in sites if max(self._healed[site], self._healed[host]) < host.times[-1]]

    def _has_reached(self, number):
        records = self.machines[HOST].records
        return (records[-1].round if records else 0) >= number

    @property
    def _is_over(self):
        host = self.machines[HOST]
        has_ended = host.task and not host.runs and not self._turns[host].locked()
        return has_ended or self._world.now > _LIMIT

    async def _arrive(self, machine, seconds):
        async with self._turns[machine]:
            await asyncio.sleep(seconds)
            host = self.machines[HOST]
            while self._recipe.is_listed and machine is not host and not (host.code or self._is_over):  # noqa: ASYNC110
                await asyncio.sleep(_POLL_SECONDS)
            self._start(machine)
            self._healed[machine] = self._world.now

    def _start(self, machine):
        host, *sites = self.machines
        file = self._files[self.machines.index(machine)]
        own = {"data.own": file, "base.allow": [self._flags["model.init"]]}
        own["privacy.epsilon"] = self._flags["privacy.epsilon"]
        if machine is not host and self._recipe.is_listed:
            machine.mine(own | {"axon.validators": [host.hotkey], "terms.code": host.code})
        elif machine is not host:
            machine.join(host, own)
        elif self._recipe.is_listed:
            host.validate(self._flags | {"axons": [site.listed() for site in sites]})
        else:
            host.train(self._flags | {"data.source": file}, exports=True)

    async def _strike(self, fault):
        await asyncio.sleep(fault.delay)
        if fault.machine != ALL:
            await self._harm(self.machines[fault.machine], fault.kind, fault.seconds)
            return
        draw = random.Random(fault.seconds)  # noqa: S311
        await asyncio.gather(*(self._harm(each, fault.kind, draw.random() * fault.seconds) for each in self.machines))

    async def _harm(self, machine, kind, seconds):
        async with self._turns[machine]:
            if not machine.runs:
                return
            self.struck += 1
            machine.notice(f"fault: {kind} for {seconds:.1f} s")
            if kind == "sleep":
                machine.sleep(seconds)
            elif kind == "outage":
                self._cut_off(machine)
            else:
                await (machine.kill() if kind == "kill" else machine.end())
            await asyncio.sleep(seconds)
            machine.site.is_cut_off = False
            if kind in ("kill", "ctrl-c"):
                self._start(machine)
            self._healed[machine] = self._world.now

    def _cut_off(self, machine):
        """Break a machine's connections, which belong to the side that has opened them, and refuse new ones."""
        host, *sites = self.machines
        machine.site.is_cut_off = True
        for caller in [host] if self._recipe.is_listed else sites if machine is host else [machine]:
            caller.site.reset()
