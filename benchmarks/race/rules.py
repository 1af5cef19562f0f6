"""The rules of the race: what a heat must reach, how long it may take, and which recipe a rival uses."""

import math
from dataclasses import replace

from benchmarks.race import RaceError
from benchmarks.race.curves import time_to
from benchmarks.race.heats import Heat
from benchmarks.race.rivals.recipes import CANDIDATES, Recipe
from benchmarks.race.table import Row, Rows

GOAL_SECONDS = 25 * 60
TRIAL_SECONDS = 5 * 60
POINTS = 20  # about so many weights of a final are kept
TARGETS = {1: 1.0, 2: 1.6, 4: 2.5}  # machines -> how many times as soon as `train` alone we aim to be
_OUR_MARGIN = 1.15  # times the time at which we would just meet the target
_RIVALS_MARGIN = 1.25  # times our time


def goal_run(row: Row, rows: Rows) -> Row | None:
    """Return the run of `train` alone with which a run is compared; None if there is none yet."""
    return row.former_goal or rows.get(row.heat.goal)


def goal_loss(row: Row, rows: Rows) -> float | None:
    """Return the loss that a run must reach; None if it is not known yet."""
    alone = goal_run(row, rows)
    return alone.last.loss if alone else None


def arrival(row: Row, rows: Rows) -> float | None:
    """Return the seconds until a run reached its goal; None if it did not, or has none yet."""
    goal = goal_loss(row, rows)
    return None if goal is None else time_to(row.result.curve, goal)


def speedup(row: Row, rows: Rows) -> float | None:
    """Return how many times as soon as `train` alone a run reached the goal, or else its own last loss.

    None if the scored points of `train` alone do not enclose that loss.
    """
    alone = goal_run(row, rows)
    if alone is None or row.last.loss is None:
        return None
    seconds = arrival(row, rows)
    if seconds is not None:
        seconds_alone = arrival(alone, {alone.heat: alone})  # its own goal, even if it has been repeated
    elif any(point.loss is not None and point.loss >= row.last.loss for point in alone.result.curve):
        seconds = row.last.seconds
        seconds_alone = time_to(alone.result.curve, row.last.loss)
    else:
        return None
    return None if seconds_alone is None else seconds_alone / seconds


def time_limit(heat: Heat, rows: Rows) -> float:
    """Return the seconds after which a heat is stopped. Raises RaceError if they depend on a missing heat."""
    if heat.trial:
        return TRIAL_SECONDS
    if heat == heat.goal:
        return GOAL_SECONDS
    alone = rows[heat.goal].last.seconds if heat.goal in rows else GOAL_SECONDS
    if heat.is_ours:
        return _OUR_MARGIN * alone / TARGETS[heat.machines]
    if heat.machines == 1:
        return _RIVALS_MARGIN * alone

    ours = replace(heat, contestant="ours")
    gain = speedup(rows[ours], rows) if ours in rows else None
    if gain is None:
        raise RaceError(f"{heat.name} needs our time: run {heat.goal.name} and {ours.name}, or give --seconds")
    return _RIVALS_MARGIN * (arrival(rows[ours], rows) or alone / gain)


def recipe_for(heat: Heat, rows: Rows) -> Recipe:
    """Return the recipe of a trial, or for a final that of the best trial. Raises RaceError if none has run."""
    if heat.trial:
        return CANDIDATES[heat.job, heat.contestant][heat.trial - 1]
    trials = [rows[trial] for trial in heat.trials if trial in rows]
    best = min(trials, key=lambda row: row.last.loss or math.inf, default=None)
    if best is None or best.result.recipe is None:
        raise RaceError(f"{heat.name} needs a recipe: run it with --trial 1, 2 and 3 first, on at most two machines")
    return best.result.recipe
