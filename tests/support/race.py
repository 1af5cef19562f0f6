"""Synthetic results of the race."""

from benchmarks.race.curves import Point
from benchmarks.race.heats import Heat
from benchmarks.race.rounds import Profile
from benchmarks.race.table import Result, Row

ALONE = Heat("nano", "ours")
PAIR = Heat("nano", "ours", machines=2)
DDP = Heat("nano", "ddp", machines=2)


def row(heat, losses, minutes=(), recipe=None):
    """A run with these `losses` by their seconds."""
    curve = [Point(seconds, 100 * seconds, loss) for seconds, loss in losses.items()]
    profile = Profile(list(minutes), speed=100, checks=0.05, gate=0.01, screen=1.8) if heat.is_ours else None
    result = Result(curve=curve, sent_bytes=[10**6], idle=[0.1] * heat.machines, profile=profile, recipe=recipe)
    return Row(heat=heat, text="dictionary", commit="abc", hardware="", folder=heat.name, result=result)


def with_goal(*others):
    alone = row(ALONE, {500: 5.0, 1500: 4.0}, minutes=[50, 100, 100, 100])
    return {each.heat: each for each in (alone, *others)}
