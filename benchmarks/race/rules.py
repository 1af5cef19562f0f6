"""The rules of the race: what a run must reach, and how its time is compared."""

from benchmarks.race.curves import time_to
from benchmarks.race.drift import corrected
from benchmarks.race.table import Row, Run

TARGETS = {  # by job and machines
    ("nano", 2): 1.7,
    ("nano", 4): 2.2,
    ("small", 2): 1.7,
    ("small", 4): 2.2,
    ("lora", 2): 1.7,
    ("lora", 4): 2.7,
}
LEAD_ON_GPU = 2.0  # times as soon as the best rival
TIE = 0.03  # speed-ups that differ by at most this share are equal


def goal_of(run: Run, row: Row) -> float:
    """Return the loss that a run must reach: that of the export of `train` alone.

    Two single machines end close together, so they are compared at the higher of their last losses.
    """
    return max(run.last_loss, row.alone.last_loss) if run.contestant.machines == 1 else row.alone.last_loss


def arrival(run: Run, goal: float, row: Row) -> float | None:
    """Return the seconds until a run reached a loss, corrected for drift; None if it did not."""
    seconds = time_to(run.curve, goal)
    profile = row.alone.profile
    return None if seconds is None else corrected(seconds, profile.stretches if profile else ())


def speedup(run: Run, row: Row) -> float | None:
    """Return how many times as soon as `train` alone a run reached its goal; None if it did not."""
    goal = goal_of(run, row)
    own = arrival(run, goal, row)
    alone = arrival(row.alone, goal, row)
    return None if own is None or alone is None else alone / own


def rival_of(run: Run, row: Row) -> Run | None:
    """Return the best rival that had the same machines, seed and links in the heat, if there was one."""
    rivals = [other for other in row.runs if not other.contestant.is_ours]
    alike = [other for other in rivals if other.contestant.conditions == run.contestant.conditions]
    return max(alike, key=lambda other: speedup(other, row) or 0.0, default=None)


def is_tie(first: float, second: float) -> bool:
    """Whether two speed-ups are too close to tell apart."""
    return max(first, second) <= (1 + TIE) * min(first, second)
