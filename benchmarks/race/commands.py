"""Run a heat, score its weights, and report. A heat's folder has all that the later steps need."""

import compileall
import json
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import ExitStack
from datetime import UTC, datetime
from pathlib import Path

from benchmarks import RESULTS, ROOT
from benchmarks.bench.report import hardware
from benchmarks.race import RaceError
from benchmarks.race.curves import next_to_score
from benchmarks.race.heats import GOAL_MINUTES, Heat
from benchmarks.race.inputs import DICTIONARY, Text, download_base
from benchmarks.race.machines import DOWN, UP, environment, machines_for
from benchmarks.race.ours import MODEL_FLAGS, run_ours
from benchmarks.race.report import report
from benchmarks.race.rules import goal_of, speedup
from benchmarks.race.table import Row, Run, read_rows, run_folder, store_row, weights_file
from benchmarks.race.theirs import check_installed, run_rival

TABLE = RESULTS / "race.jsonl"
_ROW = "row.jsonl"  # in the folder of a heat


def run_heat(heat: Heat, text: Text) -> Path:
    """Run all contestants at once, and return the heat's folder, whose row lacks the losses. Raises RaceError."""
    check_installed(heat)
    download_base()
    for checkout in {each.checkout or ROOT for each in heat.contestants}:
        compileall.compile_dir(Path(checkout, "src"), quiet=1)  # as an installation does
    commit = _commit()
    began = datetime.now(UTC)
    folder = text.folder / f"{heat.job}-{began:%Y%m%d-%H%M%S}"
    print(f"running for {heat.minutes / heat.share:.0f} minutes in {folder}", flush=True)
    runs = _run_together(heat, text, folder)
    date = began.isoformat(timespec="seconds")
    store_row(folder / _ROW, Row(heat=heat, text=text.name, date=date, commit=commit, hardware=hardware(), runs=runs))
    return folder


def _run_together(heat: Heat, text: Text, folder: Path) -> list[Run]:
    with ExitStack() as stack:
        # The machines end before the pool waits, so a failure or a signal also ends the threads that watch them.
        pool = stack.enter_context(ThreadPoolExecutor(len(heat.contestants)))
        groups = stack.enter_context(machines_for(heat, folder))
        futures = {}
        for index, (contestant, machines) in enumerate(zip(heat.contestants, groups, strict=True)):
            own = run_folder(folder, index)
            weights_file(own, 0).parent.mkdir()
            run = run_ours if contestant.is_ours else run_rival
            futures[pool.submit(run, heat, contestant, machines, text.train, own)] = machines
        for future in as_completed(futures):
            future.result()
            for machine in futures[future]:  # a rival would train on, and a friend would wait
                machine.group.kill()
    return [future.result() for future in futures]


def _commit() -> str:
    """Return the commit, with -dirty if tracked files other than results have changed."""
    head = subprocess.check_output(["git", "rev-parse", "--short", "HEAD"], cwd=ROOT, text=True).strip()
    has_changes = subprocess.call(["git", "diff", "--quiet", "HEAD", "--", ":!benchmarks/results"], cwd=ROOT)
    return f"{head}-dirty" if has_changes else head


def _row_in(folder: Path) -> Row:
    rows = read_rows(folder / _ROW)
    if not rows:
        raise RaceError(f"{folder} is not the folder of a finished heat")
    return rows[0]


def score(folder: Path) -> None:
    """Add losses to the curves of a heat, until two neighbours enclose each goal. Raises RaceError."""
    row = _row_in(folder)
    for index, run in enumerate(row.runs):
        _score_point(folder, row, index, len(run.curve) - 1)
    tokens = row.alone.curve[-1].tokens
    for index, run in enumerate(row.runs[1:], 1):
        goal = goal_of(run, row)
        for each in (index, 0) if goal > row.alone.last_loss else (index,):
            while (point := next_to_score(row.runs[each].curve, goal, tokens)) is not None:
                _score_point(folder, row, each, point)


def _score_point(folder: Path, row: Row, index: int, point: int) -> None:
    run = row.runs[index]
    if run.curve[point].loss is not None:
        return
    from benchmarks.race.scoring import score_point  # transformers takes seconds to import

    loss = score_point(row.heat.job, run.contestant, run_folder(folder, index), point, Text(folder.parent).test)
    run.curve[point] = run.curve[point]._replace(loss=loss)
    store_row(folder / _ROW, row)
    print(f"{run.contestant}: test loss {loss} after {run.curve[point].seconds:.0f} s", flush=True)


def print_report(folder: Path) -> None:
    """Print the results of a scored heat, beside what this checkout's `fedgpt2 plan` expects. Raises RaceError."""
    row = _row_in(folder)
    print(report(row, [_planned_speedup(run, row, folder) for run in row.runs]))


def _planned_speedup(run: Run, row: Row, folder: Path) -> float | None:
    """Ask `fedgpt2 plan` about a group of ours, given the speed and the tokens of `train` alone."""
    group = run.contestant
    if not group.is_ours or group.machines == 1 or row.alone.profile is None:
        return None
    command = [sys.executable, "-m", "fedgpt2", "plan", "--json", *MODEL_FLAGS[row.heat.job]]
    command += ["--data.source", str(Text(folder.parent).train), "--tokens", str(row.alone.curve[-1].tokens)]
    command += ["--down", str(DOWN), "--up", str(UP), "--delay", str(group.round_trip)]
    command += ["--speeds", *[str(row.alone.profile.speed)] * group.machines]
    forecast = json.loads(subprocess.check_output(command, env=environment(folder.resolve())))
    return float(forecast["hours_alone"] / forecast["hours"])


def record(folder: Path, table: Path = TABLE) -> None:
    """Put a scored heat into the table from which the pages are written. Raises RaceError unless it kept the rules."""
    row = _row_in(folder)
    if row.text != DICTIONARY or row.heat.minutes != GOAL_MINUTES or row.heat.on_gpu:
        raise RaceError("the pages show only heats without --text, --minutes and --gpu")
    if row.commit.endswith("-dirty") or any(each.is_changed for each in row.heat.contestants):
        raise RaceError("the pages show only heats of one committed checkout, with its default settings")
    tokens = row.alone.curve[-1].tokens
    if any(next_to_score(run.curve, goal_of(run, row), tokens) is not None for run in row.runs[1:]):
        raise RaceError(f"some losses are missing: run the command `score` on {folder}")
    if any(row.heat.seconds_of(run.contestant) < 60 * GOAL_MINUTES and not speedup(run, row) for run in row.runs):
        raise RaceError("a group was stopped before it arrived: repeat the heat without --group-minutes")
    store_row(table, row)
