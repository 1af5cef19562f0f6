"""Race groups of ours against `train` alone and a rival, all at the same time. Needs Linux and root.

    python -m benchmarks.race run lora ours:2 rival:2     run a heat, score it, and report
    python -m benchmarks.race run small ours:2 --gpu      let the machines take turns on one GPU
    python -m benchmarks.race score FOLDER                add the missing losses of a heat, and report
    python -m benchmarks.race record FOLDER               put a heat into results/race.jsonl

A contestant is `ours` or `rival` with its number of machines, and may have options: `ours:2,seed=2,ms=40`,
`ours:2,checkout=../old`, `ours:2,FEDGPT2_OPTIMIZER__BATCH=1024` or `rival:2,batch=8`. `train` alone takes part in every
heat, and `ours:1` adds an equal run. benchmarks/README.md has the rules.
"""

import argparse
import signal
import sys
from pathlib import Path

import torch

from benchmarks.race import RaceError
from benchmarks.race.commands import print_report, record, run_heat, score
from benchmarks.race.heats import ALONE, GOAL_MINUTES, JOBS, Contestant, Heat
from benchmarks.race.inputs import prepare_text
from benchmarks.race.machines import largest_share


def parse_arguments() -> argparse.Namespace:
    """Return the command and its flags."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    run = commands.add_parser("run")
    run.add_argument("job", choices=JOBS)
    run.add_argument("contestants", nargs="+", metavar="contestant")
    run.add_argument("--gpu", action="store_true", help="share the first visible GPU and all cores, in place of one")
    run.add_argument("--share", type=float, help="of a core for each machine; by default the most that fits")
    run.add_argument("--minutes", type=float, default=GOAL_MINUTES, help="of a whole core, after which all stop")
    run.add_argument("--group-minutes", type=float, help="stop the groups sooner, to save processor time")
    run.add_argument("--text", type=Path, help="a text file in place of the dictionary")
    run.add_argument("--folder", type=Path, default=Path("runs/race"), help="for texts, logs and weights")
    run.add_argument("--no-score", action="store_true", help="leave the losses to the command `score`")
    for name in ("score", "record"):
        commands.add_parser(name).add_argument("folder", type=Path, help="the heat's folder, which `run` prints")
    return parser.parse_args()


def heat_of(given: argparse.Namespace) -> Heat:
    """Return the heat that the flags of `run` describe. Raises RaceError."""
    contestants = (ALONE, *map(Contestant.parse, given.contestants))
    most = largest_share(sum(each.machines for each in contestants), on_gpu=given.gpu)
    share = most if given.share is None else given.share
    if not 0 < share <= most:
        raise RaceError(f"--share must be above 0, and at most {most:g} for so many machines on this computer")
    if given.gpu and not torch.cuda.is_available():
        raise RaceError("torch finds no GPU; without --gpu, the machines share the cores")
    if given.minutes <= 0 or (given.group_minutes is not None and given.group_minutes <= 0):
        raise RaceError("--minutes and --group-minutes must be above 0")
    return Heat(given.job, contestants, share, given.minutes, given.group_minutes, on_gpu=given.gpu)


def main(given: argparse.Namespace) -> None:
    """Carry out a command."""
    if given.command == "record":
        record(given.folder)
        return
    folder = given.folder.resolve()
    if given.command == "run":
        folder = run_heat(heat_of(given), prepare_text(given.text, folder))
        if given.no_score:
            return
    score(folder)
    print_report(folder)


if __name__ == "__main__":
    # Both signals must remove the machines. And a background job ignores SIGINT, which `train` would inherit.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main(parse_arguments())
    except (RaceError, OSError) as error:
        sys.exit(f"error: {error}")
    except KeyboardInterrupt:
        sys.exit("stopped")
