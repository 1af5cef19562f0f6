"""Groups of a host and its friends, named or drawn from a seed, and what they achieve."""

import random
from collections import Counter
from contextlib import redirect_stderr
from dataclasses import dataclass, field, replace
from functools import partial
from io import StringIO

import fedgpt2
from fedgpt2.system.free_ports import free_ports
from tests.world import invariants
from tests.world.library import Library, Line
from tests.world.machines import HOME, HOME_PARAMETERS, Costs, kind_of, play

__all__ = ["LINES", "Fault", "Friend", "Group", "Library", "Outcome", "draw_group", "run_group"]

LINES = (
    Line("lora", characters=20_000),
    Line("lora", epochs=4, characters=100_000),
    Line("tune", characters=20_000),
    Line("tune", epochs=3, characters=150_000),
    Line("chat", epochs=4, characters=80_000),
    Line("pretrain", tokens=500_000, characters=1_200_000),
    Line("axons", tokens=500_000, characters=1_200_000),
)
FAULTS = ("kill", "leave", "flickers", "sleep", "reset", "slow", "crash", "ctrl-c", "dies", "hangs", "crawls", "chokes")
HOST = -1  # in place of a friend's number
_EVENTS = 280  # seconds in which arrivals, changes and faults happen; the host alone takes 400 to 700
_LIMIT = 6000  # seconds, after which a run counts as endless
_FOREVER = 1e6  # seconds
_COSTS = Costs(first_gradient=2.0, step_tokens=32, checkpoint=0.5, pass_tokens=16)
_BUFFER_SECONDS = 1.6  # for which a home link is busy with the 4 MB that Linux buffers at most
_JITTER = 0.1  # of the time of a pass


@dataclass(frozen=True)
class Friend:
    speed: float = 1.0  # in multiples of the host's
    link: float = 1.0  # in multiples of a home link
    arrival: float = 0.0  # seconds
    sends_junk: bool = False  # at once, in place of each gradient
    delay: float = 0.01  # seconds to the backbone


_IN_DATA_CENTRE = Friend(link=50)  # a home link cannot carry each round's gradients to a follower


@dataclass(frozen=True)
class Change:
    """A machine's speed changes for good, which is no fault."""

    time: float
    machine: int  # a friend's number, or `HOST`
    factor: float


@dataclass(frozen=True)
class Fault:
    """The last four of `FAULTS` never heal. `crash` and `ctrl-c` strike the host, which is started again at once.

    A friend that `flickers` leaves and returns three times.
    """

    time: float
    kind: str
    friend: int
    seconds: float  # until it heals


@dataclass(frozen=True)
class Group:
    line: Line
    friends: tuple[Friend, ...] = ()
    changes: tuple[Change, ...] = ()
    faults: tuple[Fault, ...] = ()
    extra: str = ""  # follower or mirror
    seed: int = 0
    link: float = 1.0  # a factor for all links, the host's too
    stop: float = 0.0  # the time of a Ctrl-C that ends the run; 0: none

    @property
    def alone(self):
        """The same command without friends, on a host whose speed changes as before."""
        changes = tuple(each for each in self.changes if each.machine == HOST)
        return Group(self.line, changes=changes, extra=self.extra * (self.extra == "follower"))


@dataclass
class Outcome:
    seconds: float  # from the start of the command to its end
    tokens: int
    loss: float  # of the export, on the test text
    curve: list[tuple[float, float]]  # times, and the lowest validation loss so far
    rounds: dict[str, int]
    lost: float  # the share of the tokens whose steps never reached the model
    changes: int  # most of any friend; see `invariants.changes`
    weights: str  # digest
    problems: list[str] = field(default_factory=list)


def draw_group(seed):
    """Return a group; those of odd seeds have faults."""
    draw = random.Random(seed)  # noqa: S311
    line = LINES[seed // 2 % len(LINES)]

    def between(low, high):
        return round(low * (high / low) ** draw.random(), 3)

    def moment():
        return round(draw.uniform(5, _EVENTS))

    friends = tuple(
        Friend(between(0.02, 8), between(0.1, 10), draw.choice([0, 0, moment()]), delay=between(0.002, 0.05))
        for _ in range(int(between(1, 17)))
    )
    machines = [HOST] * len(friends) + [*range(len(friends))]
    changes = [Change(moment(), draw.choice(machines), between(0.25, 2)) for _ in range(draw.choice([0, 0, 1, 2]))]
    faults = [
        Fault(moment(), draw.choice(FAULTS), draw.randrange(len(friends)), draw.randint(2, 40))
        for _ in range(draw.randint(3, 8) * (seed % 2))
    ]
    extra = draw.choices(["", "follower", "mirror"], [8, 1, 1])[0]
    return Group(line, friends, tuple(changes), tuple(faults), extra, seed)


def run_group(group, library, folder, log=None, more=None):
    """Play a group in `folder`, and check the invariants. `more`: further flags of the host."""
    flags = library.flags(group.line) | (more or {})
    stage = play(partial(_scene, group, flags), folder, group.seed, log)
    host = stage.host
    hostile = {friend.hotkey for friend in stage.friends if friend.sends_junk}
    stored = list(fedgpt2.open_run(host.folder).records())
    epochs = None if group.stop or not isinstance(flags.get("epochs"), int) else flags["epochs"]
    problems = [*host.world.errors, *host.world.failures, *invariants.safety(host, epochs, hostile, stage.cut_off)]
    problems += invariants.steady_steps(host, stage.outages)
    problems += invariants.keeps_pace(host, stage.host_rates, stage.outages)
    problems += invariants.nothing_unsent(stored, excused=hostile | stage.struck)
    if flags.get("validator.share_model"):
        problems += invariants.all_have_the_model(stage.present)
    if stage.follower:
        problems += invariants.follower_agrees(stage.follower, host)
    changes = max((invariants.changes(host, friend) for friend in stage.friends), default=0)
    if not group.faults and changes > invariants.MAX_CHANGES + 2 * len(group.changes):
        problems.append(f"a steady friend went in or out {changes} times")
    with redirect_stderr(StringIO()):
        loss = fedgpt2.evaluate(host.folder / "exported", library.test_text(group.line), device="cpu").loss
    tokens = sum(record.progress for record in stored)
    return Outcome(
        seconds=round(stage.ended, 1),
        tokens=tokens,
        loss=round(loss, 4),
        curve=_curve(host),
        rounds=dict(Counter("void" if record.is_void else kind_of(record) for record in stored)),
        lost=round(invariants.tokens_without_effect(stored) / tokens, 4),
        changes=changes,
        weights=stored[-1].model,
        problems=problems,
    )


def _curve(host):
    measured = [(time, each.val_loss) for time, each in zip(host.times, host.records, strict=True) if each.val_loss]
    curve = [(0.0, round(host.records[0].initial_val_loss, 4))]
    for time, loss in sorted(host.best_losses or measured):
        curve.append((round(time, 1), round(min(loss, curve[-1][1]), 4)))
    return curve


async def _scene(group, flags, world):
    stage = _Stage(world, group, flags)
    await stage.begin()
    for friend, each in zip(stage.friends, group.friends, strict=True):
        stage.at(each.arrival, partial(stage.join, friend))
    for change in group.changes:
        stage.at(change.time, partial(stage.change, change))
    for fault in group.faults:
        stage.at(fault.time, partial(stage.strike, fault, stage.friends[fault.friend]))
    if group.stop:
        stage.at(group.stop, stage.host.end)
    await stage.run()
    await stage.host.wait(_LIMIT - world.now)
    if stage.host.runs:
        world.errors.append("the run does not end")
    await stage.finish()
    return stage


class _Stage:
    """Carries out arrivals, changes and faults at their times, for as long as the host runs."""

    def __init__(self, world, group, flags):
        world.network.inflation = HOME_PARAMETERS / group.line.parameters
        world.network.buffer_bytes = _BUFFER_SECONDS * HOME
        self._world = world
        self._group = group
        self._flags = flags
        self._events = []
        self._dead = set()
        self._joined = {}  # friend -> the time
        self.host = self._machine("host", _IN_DATA_CENTRE if group.extra == "follower" else Friend())
        self.friends = [self._machine(f"friend{i}", each) for i, each in enumerate(group.friends)]
        self.local = None  # the miner beside `validator --axons`
        self.follower = None
        self.outages = []  # in which the host was down
        self.host_rates = [(0.0, self.host.device.rate)]  # times, and its tokens a second from then on
        self.struck = set()  # the hotkeys of the miners that a fault may have cost their unsent steps
        self.cut_off = []  # a hotkey for each fault that may have kept its miner from uploading a state
        self.present = []  # the friends that have been connected and well for the last minute
        self.ended = 0.0

    def _machine(self, name, kind):
        line = self._group.line
        link = kind.link * self._group.link
        machine = self._world.machine(name, kind.speed * line.speed, link)
        machine.sends_junk = kind.sends_junk
        machine.site.delay = kind.delay
        machine.costs = _COSTS
        machine.device.jitter = partial(random.Random(name).uniform, 1 - _JITTER, 1 + _JITTER)  # noqa: S311
        return machine

    async def begin(self):
        """Start the host, and all that it has beside its friends."""
        host = self.host
        if self._group.extra == "mirror":
            self._flags |= await self._world.mirror(host)
        if self._group.extra == "follower":
            self.follower = self._machine("follower", _IN_DATA_CENTRE)
            (port,) = free_ports(1)
            self._flags |= {"followers.port": port, "followers.hotkeys": [self.follower.hotkey]}
            following = {"follow": f"{host.hotkey}@127.0.0.1:{port}", "data.source": self._flags["data.source"]}
            self.follower.validate(following | self._consent())
        if self._group.line.kind == "axons":
            self.local = self._world.machine("local", site=host.site)
            self.local.device = host.device
            self.local.mine({"axon.host": "127.0.0.1", "data.source": self._flags["data.source"]})
            self._flags |= {"axons": [str(self.local.port), *(friend.listed() for friend in self.friends)]}
        self._start_host()

    def _start_host(self):
        (self.host.validate if self.local else self.host.train)(self._flags)

    def _consent(self):
        return {"base.allow": [self._flags["model.init"]]} if "lora.rank" in self._flags else {}

    def at(self, time, action):
        self._events.append((time, action))
        self._events.sort(key=lambda event: event[0])

    async def run(self):
        while self._events:
            time, action = self._events.pop(0)
            await self.host.wait(time - self._world.now)
            if not self.host.runs:
                return
            await action()

    async def finish(self):
        """Note the end, and give the friends and the follower a moment for theirs."""
        self.ended = self.host.times[-1]
        staying = [each for each, time in self._joined.items() if time < self.ended - 60]
        self.present = [each for each in staying if each.hotkey not in self.struck]
        if self.follower:
            await self.follower.wait(120)

    async def join(self, friend):
        await friend.gone()
        if friend.runs or friend in self._dead:
            return
        self._joined[friend] = self._world.now
        if self.local:
            friend.mine({"axon.validators": [self.host.hotkey], "data.source": self._flags["data.source"]})
        else:
            friend.join(self.host, self._consent())

    async def change(self, change):
        machine = self.host if change.machine == HOST else self.friends[change.machine]
        machine.notice(f"its speed changes by {change.factor}")
        machine.device.rate *= change.factor
        self.host_rates.append((self._world.now, self.host.device.rate))

    async def strike(self, fault, friend):
        now = self._world.now
        friend.notice(f"fault: {fault.kind}")
        if fault.kind in ("crash", "ctrl-c"):
            await self._restart_host(is_crash=fault.kind == "crash")
        elif not friend.runs or friend in self._dead:
            return
        elif fault.kind in ("leave", "flickers"):
            friend.press_ctrl_c()
            self._joined.pop(friend, None)
            self.at(now + fault.seconds, partial(self.join, friend))
        else:
            self.struck.add(friend.hotkey)
            await self._harm(fault, friend)
        if fault.kind == "flickers":
            for times in (1, 2):
                self.at(now + times * (fault.seconds + 30), partial(self.strike, replace(fault, kind="leave"), friend))

    async def _harm(self, fault, friend):
        healed = self._world.now + fault.seconds
        if fault.kind in ("kill", "dies", "sleep", "hangs", "chokes"):
            self.cut_off.append(friend.hotkey)
        if fault.kind in ("kill", "dies"):
            await friend.kill()
            self.at(healed, partial(self.join, friend))
        elif fault.kind in ("sleep", "hangs"):
            friend.sleep(fault.seconds if fault.kind == "sleep" else _FOREVER)
        elif fault.kind == "reset":
            friend.site.reset()
        elif fault.kind == "chokes":
            friend.site.up.rate = friend.site.down.rate = 200
        else:
            await _scale(friend.device, 0.1 if fault.kind == "slow" else 0.001)
        if fault.kind == "slow":
            self.at(healed, partial(_scale, friend.device, 10))
        if fault.kind in ("dies", "hangs"):
            self._dead.add(friend)

    async def _restart_host(self, *, is_crash):
        began = self._world.now
        await (self.host.kill() if is_crash else self.host.end())
        if is_crash:
            self.struck |= {miner.hotkey for record in self.host.records for miner in record.miners}
        self._start_host()
        self.outages.append((began, self._world.now))


async def _scale(device, factor):
    device.rate *= factor
