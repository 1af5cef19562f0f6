"""Groups of a host and its friends, named or drawn from a seed, and what they achieve."""

import json
import random
from collections import Counter
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path

import fedgpt2
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sample import SampleSource
from fedgpt2.system.launch.local_miners import free_ports
from tests.world import invariants
from tests.world.machines import kind_of, play

SEQUENCES = 8  # of one step, which takes the host a second
FAULTS = ("kill", "leave", "sleep", "reset", "slow", "crash", "ctrl-c", "dies", "hangs", "crawls", "chokes")
_FOREVER = 1e6  # seconds


@dataclass(frozen=True)
class Friend:
    speed: float = 1.0  # in multiples of the host's
    link: float = 1.0  # in multiples of a home link
    arrival: float = 0.0  # seconds
    sends_junk: bool = False  # at once, in place of each gradient


@dataclass(frozen=True)
class Fault:
    """The last four of `FAULTS` never heal. `crash` and `ctrl-c` strike the host, which is started again at once."""

    time: float
    kind: str
    friend: int
    seconds: float  # until it heals


@dataclass(frozen=True)
class Group:
    friends: tuple[Friend, ...] = ()
    steps: int = 600  # of the host alone
    chat: bool = False
    lora: bool = False
    extra: str = ""  # follower or mirror
    faults: tuple[Fault, ...] = ()
    seed: int = 0
    link: float = 1.0  # a factor for all links, the host's too

    @property
    def alone(self):
        """The same command without friends."""
        return replace(self, friends=(), faults=(), seed=0)


@dataclass
class Outcome:
    speed: float  # tokens a second, from the start of the command to its last round
    first_loss: float
    loss: float
    rounds: dict[str, int]
    changes: int  # most of any friend; see `invariants.changes`
    weights: str  # digest
    problems: list[str] = field(default_factory=list)


def draw_group(seed):
    """Return a group; those of odd seeds have faults, and half the length."""
    draw = random.Random(seed)  # noqa: S311
    steps = 300 if seed % 2 else 600

    def between(low, high):
        return round(low * (high / low) ** draw.random(), 3)

    friends = tuple(
        Friend(between(0.02, 8), between(0.1, 10), round(draw.choice([0, 0, draw.uniform(0, steps / 2)])))
        for _ in range(draw.randint(1, 8))
    )
    faults = [
        Fault(round(draw.uniform(5, steps / 2)), draw.choice(FAULTS), draw.randrange(len(friends)), draw.randint(2, 40))
        for _ in range(draw.randint(3, 8) * (seed % 2))
    ]
    chat = draw.random() < 0.3
    lora = draw.random() < 0.3
    extra = draw.choices(["", "follower", "mirror"], [8, 1, 1])[0]
    return Group(friends, steps, chat, lora, extra, tuple(sorted(faults, key=lambda each: each.time)), seed)


class Library:
    """The data sets and the base model, which are made in `folder` when they are first needed."""

    def __init__(self, folder):
        self.folder = Path(folder)
        self.folder.mkdir(parents=True, exist_ok=True)

    def text(self, characters=160_000):
        """Return a file with the beginning of the embedded corpus."""
        file = self.folder / f"text-{characters}.txt"
        if not file.exists():
            source = SampleSource.load()
            pages = (source.documents(Pool.ASSIGN, page) for page in range(source.pools[Pool.ASSIGN]))
            file.write_text("\n\n".join(text for page in pages for text in page)[:characters], encoding="utf-8")
        return str(file)

    def conversations(self, count):
        """Return a file of conversations, each of which nearly fills a sequence of the base."""
        file = self.folder / f"chat-{count}.jsonl"
        if not file.exists():
            text = " ".join(Path(self.text()).read_text(encoding="utf-8").split())
            parts = [text[start : start + 60] for start in range(0, 60 * count, 60)]
            turns = [[("user", part[:6]), ("assistant", part[6:])] for part in parts]
            rows = [{"messages": [{"role": role, "content": words} for role, words in each]} for each in turns]
            file.write_text("\n".join(map(json.dumps, rows)), encoding="utf-8")
        return str(file)

    def base(self):
        """Return the folder of a model that has learnt a little."""
        folder = self.folder / "base"
        if not folder.exists():
            flags = {"data.source": self.text(), "model.preset": "1x2x64x64x512", "tokens": 100_000}

            async def pretrain(world):
                await world.machine("pretraining", 1e6).train(flags).wait()

            play(pretrain, self.folder)
            fedgpt2.export(self.folder / "pretraining", folder)
        return str(folder)

    def flags(self, group):
        """Return the flags of the host's command; none is about algorithm, codecs, gate or audits."""
        if group.chat or group.lora:
            batch = SEQUENCES * 64
            flags = {"model.init": self.base(), "lora.rank": 16 * group.lora}
        else:
            batch = SEQUENCES * 16
            flags = {"model.preset": "1x2x96x16x512", "optimizer.name": "adamw", "optimizer.lr": 1e-3}
        if group.chat:
            flags |= {"data.source": self.conversations(group.steps * 3), "epochs": 3}
        else:
            flags |= {"data.source": self.text(max(160_000, group.steps * 300)), "tokens": group.steps * batch}
        return flags | {"optimizer.batch": batch, "optimizer.first_batch": batch, "run.patience": 0, "data.share": True}


def run_group(group, library, folder, log=None, flags=None):
    """Play a group in `folder`, and check the invariants. `flags`: those of the host, in place of the library's."""
    flags = flags or library.flags(group)
    host, friends, follower, outages = play(partial(_scene, group, flags), folder, group.seed, log)
    hostile = {friend.hotkey for friend in friends if friend.sends_junk}
    stored = list(fedgpt2.open_run(host.folder).records())
    outcome = Outcome(
        speed=sum(record.progress for record in stored) / host.times[-1],
        first_loss=stored[0].initial_val_loss,
        loss=stored[-1].val_loss,
        rounds=dict(Counter("void" if record.is_void else kind_of(record) for record in stored)),
        changes=max((invariants.changes(host, friend) for friend in friends), default=0),
        weights=stored[-1].model,
        problems=[*host.world.errors, *invariants.safety(host, flags.get("epochs"), hostile)],
    )
    outcome.problems += invariants.steady_steps(host, outages)
    outcome.problems += invariants.nothing_unsent(host)
    if follower:
        outcome.problems += invariants.no_accusation(follower)
    if not group.faults and outcome.changes > invariants.MAX_CHANGES:
        outcome.problems.append(f"a steady friend went in or out {outcome.changes} times")
    return outcome


async def _scene(group, flags, world):
    speed = flags["optimizer.batch"]
    host = world.machine("host", speed, group.link)
    follower = None
    if group.extra == "mirror":
        flags = flags | await world.mirror(host)
    if group.extra == "follower":
        follower = world.machine("follower", speed, site=host.site)
        (port,) = free_ports(1)
        flags = flags | {"followers.port": port, "followers.hotkeys": [follower.hotkey]}
        follower.validate({"follow": f"{host.hotkey}@127.0.0.1:{port}", "data.source": flags["data.source"]})
    host.train(flags)
    friends = [
        world.machine(f"friend{i}", each.speed * speed, each.link * group.link) for i, each in enumerate(group.friends)
    ]
    consent = {"base.allow": [flags["model.init"]]} if group.lora else {}
    stage = _Stage(host, flags, consent)
    for friend, each in zip(friends, group.friends, strict=True):
        friend.sends_junk = each.sends_junk
        stage.at(each.arrival, partial(stage.join, friend))
    for fault in group.faults:
        stage.at(fault.time, partial(stage.strike, fault, friends[fault.friend]))
    await stage.run()
    await host.wait(3 * group.steps)
    if host.runs:
        world.errors.append("the run does not end")
    return host, friends, follower, stage.outages


class _Stage:
    """Carries out arrivals and faults at their times, for as long as the host runs."""

    def __init__(self, host, flags, consent):
        self.outages = []  # in which the host was down
        self._host = host
        self._flags = flags
        self._consent = consent
        self._events = []
        self._dead = set()

    def at(self, time, action):
        self._events.append((time, action))
        self._events.sort(key=lambda event: event[0])

    async def run(self):
        while self._events:
            time, action = self._events.pop(0)
            await self._host.wait(time - self._host.world.now)
            if not self._host.runs:
                return
            await action()

    async def join(self, friend):
        if not friend.runs and friend not in self._dead:
            friend.join(self._host, self._consent)

    async def strike(self, fault, friend):
        now = friend.world.now
        friend.notice(f"fault: {fault.kind}")
        if fault.kind in ("crash", "ctrl-c"):
            await self._restart_host(self._host.kill if fault.kind == "crash" else self._host.end)
        elif not friend.runs or friend in self._dead:
            return
        elif fault.kind in ("kill", "dies", "leave"):
            await (friend.end() if fault.kind == "leave" else friend.kill())
            self.at(now + fault.seconds, partial(self.join, friend))
        elif fault.kind in ("sleep", "hangs"):
            friend.sleep(fault.seconds if fault.kind == "sleep" else _FOREVER)
        elif fault.kind == "reset":
            friend.site.reset()
        elif fault.kind == "chokes":
            friend.site.up.rate = friend.site.down.rate = 200
        else:
            await _scale(friend.device, 0.1 if fault.kind == "slow" else 0.001)
        if fault.kind == "slow":
            self.at(now + fault.seconds, partial(_scale, friend.device, 10))
        if fault.kind in ("dies", "hangs"):
            self._dead.add(friend)

    async def _restart_host(self, end):
        began = self._host.world.now
        await end()
        self._host.train(self._flags)
        self.outages.append((began, self._host.world.now))


async def _scale(device, factor):
    device.rate *= factor
