"""kill -9 of a validator at random instants of its rounds, compared with a run that was not interrupted.

    .venv/bin/python -m tests_integration.stress.crash [--kills 200] [--seed 0] [--folder FOLDER]

Real processes on loopback; tests/federation/crashes.py has the code. Prints how many kills hit each phase of a round,
and what differs at the end: in the results of each round, ratings included, and in the files of the last checkpoint.
Exits 1 if anything does, or if fewer than one in 20 kills hit a phase. FOLDER, a new one, keeps runs and logs.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path


def main() -> int:
    """Kill, compare, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path)
    given = parser.parse_args()
    from tests.federation.crashes import crash_alone  # not above: each process that it forks imports this file again

    from benchmarks.bench.report import commit, hardware

    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        found = crash_alone(folder, given.kills, given.seed)
    holds = not found["differences"] and min(found["phases"].values()) >= given.kills // 20
    print(json.dumps({"bench": "crash", "commit": commit(), "hardware": hardware(), **found, "holds": holds}, indent=2))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
