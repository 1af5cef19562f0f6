"""The heats of the race. A heat is one run of one contestant."""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace

JOBS = ("nano", "lora")
CONTESTANTS = ("ours", "loop", "ddp", "torchft")
TRIALS = (1, 2, 3)
SEED = 1337  # the default of `train`


@dataclass(frozen=True)
class Heat:
    """Who trains what, and on which machines."""

    job: str
    contestant: str
    machines: int = 1
    half: bool = False  # whether a machine has half a core instead of a whole one
    seed: int = SEED
    round_trip: int = 0  # milliseconds between two machines
    trial: int = 0  # the number of a rival's trial; 0 in a final

    @property
    def name(self) -> str:
        """A name such as nano-ddp-4-half-trial2."""
        parts = [self.job, self.contestant, str(self.machines)]
        if self.half:
            parts.append("half")
        if self.seed != SEED:
            parts.append(f"seed{self.seed}")
        if self.round_trip:
            parts.append(f"{self.round_trip}ms")
        if self.trial:
            parts.append(f"trial{self.trial}")
        return "-".join(parts)

    @property
    def arguments(self) -> list[str]:
        """The words by which the command `run` names this heat."""
        words = [self.job, self.contestant, f"--machines={self.machines}", f"--seed={self.seed}"]
        words += [f"--round-trip={self.round_trip}", f"--trial={self.trial}"]
        return [*words, "--half"] if self.half else words

    @property
    def is_ours(self) -> bool:
        """Whether the contestant is this project."""
        return self.contestant == "ours"

    @property
    def core_share(self) -> float:
        """The share of a core that each machine has."""
        return 0.5 if self.half else 1.0

    @property
    def goal(self) -> "Heat":
        """The heat whose last loss this one must reach: `train` alone, on a machine of the same speed."""
        return Heat(self.job, "ours", half=self.half)

    @property
    def trials(self) -> list["Heat"]:
        """The heats that choose the recipe of this rival. A larger group takes that of the pair."""
        return [Heat(self.job, self.contestant, min(self.machines, 2), trial=number) for number in TRIALS]


def stages(jobs: Sequence[str]) -> Iterator[list[Heat]]:
    """Yield all heats of these jobs. Each depends only on earlier stages, and those of a stage may run side by side."""
    yield [trial for job in jobs for trial in Heat(job, "loop").trials]
    for job in jobs:
        yield [Heat(job, "ours"), Heat(job, "loop")]
    yield [Heat(job, "ours", half=True) for job in jobs]

    pairs = [Heat(job, "ours", machines=2) for job in jobs]
    fours = [Heat(job, "ours", machines=4, half=True) for job in jobs]
    distant_pairs = [replace(pair, seed=2, round_trip=40) for pair in pairs]
    rivals = [replace(group, contestant=name) for group in pairs + fours for name in ("ddp", "torchft")]
    trials = [trial for rival in rivals if rival.machines == 2 for trial in rival.trials]
    for heat in pairs + fours + distant_pairs + trials + rivals:
        yield [heat]
