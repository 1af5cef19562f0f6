"""Race `train` against a plain loop, DDP and torchft. Needs Linux, root and two cores.

    python -m benchmarks.race run                           all heats that the table lacks
    python -m benchmarks.race run lora                      those of one job
    python -m benchmarks.race run nano ours --machines 2    one heat, even if it has run before
    python -m benchmarks.race score                         the missing losses
    python -m benchmarks.race report

benchmarks/README.md has the rules.
"""

import argparse
import os
import signal
import sys
from pathlib import Path

from benchmarks import RESULTS
from benchmarks.race import RaceError
from benchmarks.race.commands import Race, print_report, run_heat, run_missing, score
from benchmarks.race.heats import CONTESTANTS, JOBS, SEED, TRIALS, Heat
from benchmarks.race.inputs import prepare_text
from benchmarks.race.machines import usable_cores
from benchmarks.race.rules import TARGETS

_OF_ONE_HEAT = ("machines", "half", "seed", "round_trip", "trial", "seconds", "no_score")


def parse_arguments() -> argparse.Namespace:
    """Return the flags, or exit if they contradict each other."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("command", choices=("run", "score", "report"))
    parser.add_argument("job", nargs="?", choices=JOBS)
    parser.add_argument("contestant", nargs="?", choices=CONTESTANTS)
    parser.add_argument("--text", type=Path, help="a text file in place of the dictionary")
    parser.add_argument("--table", type=Path, default=RESULTS / "race.jsonl", help="the file of the results")
    parser.add_argument("--folder", type=Path, default=Path("runs/race"), help="for texts, logs and weights")
    parser.add_argument("--core", type=int, choices=usable_cores(), help="run and score on this core only")
    heat = parser.add_argument_group("one heat")
    heat.add_argument("--machines", type=int, choices=TARGETS, default=1)
    heat.add_argument("--half", action="store_true", help="give each machine half a core")
    heat.add_argument("--seed", type=int, default=SEED)
    heat.add_argument("--round-trip", type=int, default=0, metavar="MS", help="between two machines")
    heat.add_argument("--trial", type=int, choices=(0, *TRIALS), default=0, help="a rival's trial; 0: its final")
    heat.add_argument("--seconds", type=float, help="in place of the time limit")
    heat.add_argument("--no-score", action="store_true", help="leave the losses to the command `score`")
    given = parser.parse_args()

    if given.contestant and given.command != "run":
        parser.error(f"{given.command} takes no contestant")
    if not given.contestant and any(getattr(given, name) != parser.get_default(name) for name in _OF_ONE_HEAT):
        parser.error("the flags of one heat need a job and a contestant")
    if given.contestant == "ours" and given.trial:
        parser.error("only rivals have trials")
    if given.contestant == "loop" and given.machines > 1:
        parser.error("the loop runs on one machine")
    if given.contestant in ("ddp", "torchft") and given.machines == 1:
        parser.error(f"{given.contestant} needs --machines 2 or 4")
    if given.round_trip < 0 or (given.seconds is not None and given.seconds <= 0):
        parser.error("--round-trip and --seconds must be positive")
    return given


def main(given: argparse.Namespace) -> None:
    """Carry out a command."""
    if given.core is not None:
        os.sched_setaffinity(0, {given.core})
    race = Race(prepare_text(given.text, given.folder), given.table, given.folder)
    jobs = (given.job,) if given.job else JOBS
    if given.contestant:
        heat = Heat(given.job, given.contestant, given.machines, given.half, given.seed, given.round_trip, given.trial)
        run_heat(race, heat, given.seconds)
        if not given.no_score:
            score(race, [heat])
            print_report(race, [heat])
        return

    if given.command == "run":
        options = [f"--{name}={value}" for name in ("text", "table", "folder") if (value := getattr(given, name))]
        run_missing(race, jobs, options)
    heats = [heat for heat in race.rows() if heat.job in jobs]
    if given.command == "score":
        score(race, heats)
    print_report(race, heats)


if __name__ == "__main__":
    # Both signals must remove the machines. And a background job ignores SIGINT, which `train` would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(parse_arguments())
    except (RaceError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("stopped; the table has the heats that were finished")
