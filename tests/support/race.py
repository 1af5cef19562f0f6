"""Synthetic results of the race."""

from benchmarks.race.curves import Point
from benchmarks.race.heats import ALONE, Contestant, Heat
from benchmarks.race.rounds import Profile
from benchmarks.race.table import Row, Run

PAIR = Contestant(machines=2)
RIVAL = Contestant(is_ours=False, machines=2)


def run(contestant, losses, minutes=(), stretches=()):
    """A run with these `losses` by their seconds."""
    curve = [Point(seconds, round(100 * seconds), loss) for seconds, loss in losses.items()]
    profile = Profile(list(minutes), speed=100, checks=0.05, gate=0.01, screen=1.8, stretches=list(stretches))
    machines = contestant.machines
    return Run(
        contestant=contestant,
        curve=curve,
        sent_bytes=[10**6] * machines,
        used=[0.2] * machines,
        profile=profile if contestant.is_ours else None,
    )


def row(*others, stretches=(), job="lora"):
    """A heat in which `train` alone reaches the goal of 4 after 900 seconds."""
    runs = [run(ALONE, {300: 5.0, 900: 4.0}, [50, 100, 100, 100], stretches), *others]
    heat = Heat(job, tuple(each.contestant for each in runs), share=0.2)
    return Row(heat=heat, text="dictionary", date="2027-01-01", commit="abc", hardware="", runs=runs)
