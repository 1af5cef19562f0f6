"""The command line: `python -m benchmarks.chaos [FLAGS]`."""

import sys
from collections.abc import Sequence

from benchmarks.chaos.settings import ChaosSettings
from fedgpt2.cli.main import reported
from fedgpt2.cli.parsing import parse
from fedgpt2.system.launch.start_and_exit import exit_process, importing

_PROG = "python -m benchmarks.chaos"
_ABOUT = "Inject faults of machines, disks and connections into a local run, and check that it survives them."
EXAMPLE = "--miners 16 --minutes 30 --seed 1"


def main(argv: Sequence[str]) -> int:
    """Run the federation with its faults; return the exit code. Raises UsageError or SetupError."""
    settings = parse(ChaosSettings(), argv, prog=_PROG, about=_ABOUT, example=f"{_PROG} {EXAMPLE}")
    with importing():
        from benchmarks.chaos.program import run  # imports torch, which --help does not need
    return run(settings)


if __name__ == "__main__":
    exit_process(reported("benchmarks.chaos", lambda: main(sys.argv[1:])))
