"""A heat: contestants that train on one job at the same time, beside `train` alone."""

from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.race import RaceError

JOBS = ("nano", "lora", "small")
SEED = 1337  # the default of `train`
GOAL_MINUTES = 15.0
TUNABLE = ("rival", "lr", "batch", "power_rank", "sync_every", "delay")  # fields of a rival's recipe


@dataclass(frozen=True)
class Contestant:
    """One machine or a group, with our programs or with those of the job's rival."""

    is_ours: bool = True
    machines: int = 1
    seed: int = SEED
    round_trip: int = 0  # milliseconds between two machines
    checkout: str | None = None  # a folder whose `src` runs in place of this checkout's
    settings: dict[str, str] = field(default_factory=dict)  # FEDGPT2_ variables of our host, or `TUNABLE` ones

    @classmethod
    def parse(cls, word: str) -> "Contestant":
        """Read a word such as `rival:2` or `ours:2,seed=2,ms=40`. Raises RaceError."""
        first, *pairs = word.split(",")
        who, _, machines = first.partition(":")
        if who not in ("ours", "rival") or machines not in ("1", "2", "4") or first == "rival:1":
            raise RaceError(f"{word} must begin with ours:1, ours:2, ours:4, rival:2 or rival:4")
        options = {key: value for key, _, value in (pair.partition("=") for pair in pairs)}
        seed = options.pop("seed", str(SEED))
        round_trip = options.pop("ms", "0")
        if not (seed.isdecimal() and round_trip.isdecimal()):
            raise RaceError(f"{word}: seed and ms must be whole numbers")
        if who == "rival" and options.keys() - TUNABLE:
            raise RaceError(f"{word}: a rival takes only seed, ms, {', '.join(TUNABLE)}")
        checkout = options.pop("checkout", None)
        if checkout is not None and not Path(checkout, "src", "fedgpt2").is_dir():
            raise RaceError(f"{word}: {checkout} is no checkout of this project")
        if who == "ours" and not all(key.startswith("FEDGPT2_") for key in options):
            raise RaceError(f"{word}: the options are seed, ms, checkout and FEDGPT2_ variables")
        return cls(who == "ours", int(machines), int(seed), int(round_trip), checkout, options)

    def __str__(self) -> str:
        """The word that `parse` reads."""
        parts = [f"{'ours' if self.is_ours else 'rival'}:{self.machines}"]
        if self.seed != SEED:
            parts.append(f"seed={self.seed}")
        if self.round_trip:
            parts.append(f"ms={self.round_trip}")
        if self.checkout:
            parts.append(f"checkout={self.checkout}")
        return ",".join([*parts, *(f"{name}={value}" for name, value in self.settings.items())])

    @property
    def conditions(self) -> tuple[int, int, int]:
        """What must be equal for a comparison with a rival."""
        return self.machines, self.seed, self.round_trip

    @property
    def is_changed(self) -> bool:
        """Whether it runs anything but this checkout with its defaults."""
        return bool(self.checkout or self.settings)


ALONE = Contestant()


@dataclass(frozen=True)
class Heat:
    """Who trains what, and for how long."""

    job: str
    contestants: tuple[Contestant, ...]  # the first is `train` alone, which sets the goal
    share: float  # of a core, for each machine
    minutes: float = GOAL_MINUTES  # of a whole core
    group_minutes: float | None = None  # after which groups are stopped, if that is sooner
    on_gpu: bool = False  # the machines take turns on the whole computer, and `share` and `minutes` are of that

    def seconds_of(self, contestant: Contestant) -> float:
        """Return the time after which a contestant is stopped."""
        if contestant.machines > 1 and self.group_minutes is not None:
            return 60 * min(self.group_minutes, self.minutes)
        return 60 * self.minutes
