"""Run heats, score their weights, and report."""

import compileall
import json
import math
import subprocess
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from benchmarks import ROOT
from benchmarks.race import RaceError
from benchmarks.race.curves import next_to_score
from benchmarks.race.heats import Heat, stages
from benchmarks.race.inputs import Text, download_base
from benchmarks.race.machines import DOWN, UP, environment, machines_for, usable_cores
from benchmarks.race.ours import MODEL_FLAGS, run_ours
from benchmarks.race.report import report
from benchmarks.race.rules import arrival, goal_run, recipe_for, time_limit
from benchmarks.race.table import Row, Rows, read_rows, store_row, weights_file
from benchmarks.race.theirs import run_rival
from fedgpt2.tools.bench.report import hardware


@dataclass(frozen=True)
class Race:
    """The text of a race, and the places of its results."""

    text: Text
    table: Path
    folder: Path

    def rows(self) -> Rows:
        """Read the results so far."""
        return read_rows(self.table, self.text.name)


def run_heat(race: Race, heat: Heat, seconds: float | None) -> None:
    """Run a heat for `seconds` or to its time limit, and store its row without losses. Raises RaceError."""
    seconds = seconds or time_limit(heat, race.rows())
    recipe = None if heat.is_ours else recipe_for(heat, race.rows())
    commit = _commit()
    download_base()
    compileall.compile_dir(ROOT / "src", quiet=1)  # as an installation does
    race.table.parent.mkdir(parents=True, exist_ok=True)
    folder = race.folder / race.text.name / f"{heat.name}-{datetime.now(UTC):%Y%m%d-%H%M%S}"
    with machines_for(heat, folder.resolve()) as machines:
        weights_file(folder, 0).parent.mkdir()
        print(f"{heat.name}: running for {seconds:.0f} s in {folder}", flush=True)
        if recipe is None:
            result = run_ours(heat, machines, race.text.train, folder, seconds)
        else:
            result = run_rival(heat, machines, race.text.train, folder, seconds, recipe)
        row = Row(heat=heat, text=race.text.name, commit=commit, hardware=hardware(), folder=str(folder), result=result)
        store_row(race.table, row)


def _commit() -> str:
    """Return the commit, with -dirty if tracked files other than results have changed."""
    head = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()
    has_changes = subprocess.call(["git", "diff", "--quiet", "HEAD", "--", ":!benchmarks/results"], cwd=ROOT)
    return f"{head}-dirty" if has_changes else head


def run_missing(race: Race, jobs: Sequence[str], options: Sequence[str]) -> None:
    """Run and score the heats that have no row. Raises RaceError at the end if some have failed.

    `options`: the flags that name this race to the command of each heat.
    """
    download_base()
    score(race, list(race.rows()))
    width = len(usable_cores())
    for stage in stages(jobs):
        missing = [heat for heat in stage if heat not in race.rows()]
        for first in range(0, len(missing), width):
            _run_side_by_side(missing[first : first + width], options)
        score(race, list(race.rows()))
    failed = [heat.name for stage in stages(jobs) for heat in stage if heat not in race.rows()]
    if failed:
        raise RaceError(f"these heats have failed: {', '.join(failed)}")


def _run_side_by_side(heats: Sequence[Heat], options: Sequence[str]) -> None:
    with ExitStack() as stack:
        processes = []
        for heat, core in zip(heats, usable_cores(), strict=False):
            command = [sys.executable, "-m", "benchmarks.race", "run", *heat.arguments, *options, "--no-score"]
            if heat.machines == 1:
                command.append(f"--core={core}")
            # In its own session, a heat gets no second signal from the terminal while it removes its machines.
            process = stack.enter_context(subprocess.Popen(command, start_new_session=True))
            stack.callback(process.terminate)
            processes.append(process)
        for process in processes:
            process.wait()


def score(race: Race, heats: Sequence[Heat]) -> None:
    """Score the points that the report needs of these heats, unless they have a loss."""
    for heat in heats:
        _score_around(race, race.rows()[heat], -math.inf)  # only the last point
    for heat in heats:
        rows = race.rows()
        row = rows[heat]
        alone = goal_run(row, rows)
        if alone is None or alone.last.loss is None or heat.trial or heat == heat.goal:
            continue
        _score_around(race, row, alone.last.loss)
        if row.last.loss is not None and arrival(row, rows) is None:
            _score_around(race, alone, row.last.loss)


def _score_around(race: Race, row: Row, goal: float) -> None:
    """Add losses to the row's curve, and to the table, until two neighbours enclose `goal`."""
    curve = row.result.curve
    while (index := next_to_score(curve, goal)) is not None:
        if not weights_file(Path(row.folder), index).exists():
            print(f"warning: the weights in {row.folder} are gone, so the time to a loss of {goal:.3f} is rough")
            return
        from benchmarks.race.scoring import score_point  # transformers takes seconds to import

        curve[index] = curve[index]._replace(loss=score_point(row, index, race.text.test))
        store_row(race.table, row)
        print(f"{row.heat.name}: test loss {curve[index].loss} after {curve[index].seconds:.0f} s", flush=True)


def print_report(race: Race, heats: Sequence[Heat]) -> None:
    """Print the results of these heats and of their goals, beside what this checkout's `fedgpt2 plan` expects."""
    shown = {*heats, *(heat.goal for heat in heats)}
    rows = {heat: row for heat, row in race.rows().items() if heat in shown}
    planned = {}
    for heat, row in rows.items():
        alone = goal_run(row, rows)
        if heat.is_ours and heat.machines > 1 and alone and alone.result.profile:
            planned[heat] = _planned_speedup(race, heat, alone.result.profile.speed, alone.last.tokens)
    print(report(rows, planned))


def _planned_speedup(race: Race, heat: Heat, speed: float, tokens: int) -> float:
    """Ask `fedgpt2 plan` about a group, given the speed and the tokens of its host alone."""
    download_base()
    command = [sys.executable, "-m", "fedgpt2", "plan", "--json", *MODEL_FLAGS[heat.job]]
    command += ["--data.source", str(race.text.train), "--tokens", str(tokens)]
    command += ["--down", str(DOWN), "--up", str(UP), "--delay", str(heat.round_trip)]
    command += ["--speeds", *[str(speed)] * heat.machines]
    forecast = json.loads(subprocess.check_output(command, env=environment(race.folder.resolve())))
    return float(forecast["hours_alone"] / forecast["hours"])
