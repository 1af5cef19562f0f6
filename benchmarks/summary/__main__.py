"""Project the runs on several GPUs at this commit, and write the pages: `make results`.

It needs Linux, two idle cores and 20 GB of memory. Finished measurements are kept
in runs/results/COMMIT, so you can stop it at any time, and the same command goes on.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from benchmarks import ROOT, figures
from benchmarks.bench.report import hardware
from benchmarks.summary import RECORD
from benchmarks.summary.measurements import TIMED


def clean_commit(root: Path) -> str:
    """Return the commit that is checked out in `root`. Exits if a file is changed, or is new and not ignored."""
    git = partial(subprocess.check_output, cwd=root, text=True)
    if changed := git(["git", "status", "--porcelain"]).splitlines():
        sys.exit(f"results must name a commit, but {changed[0][3:]} is not committed; commit or stash your changes")
    return git(["git", "rev-parse", "--short=8", "HEAD"]).strip()


def take_missing(names: Sequence[str], folder: Path) -> None:
    """Take the measurements that `folder` lacks, each in a process of its own. Exits if one fails."""
    for name in names:
        if not (folder / f"{name}.json").exists():
            _take(folder, name)


def _take(folder: Path, name: str) -> None:
    if clean_commit(ROOT) != folder.name:
        sys.exit(f"the commit is no longer {folder.name}; check it out to go on, or begin again")
    print(f"{datetime.now():%H:%M} measuring {name}", flush=True)
    log = folder / f"{name}.log"
    command = [sys.executable, "-m", "benchmarks.summary.measurements", name, str(folder)]
    with log.open("w") as output:
        ended = subprocess.run(command, cwd=ROOT, stdout=output, stderr=output, check=False)
    if ended.returncode:
        sys.exit(f"{name} has failed; {log} says why")


def main() -> None:
    """Measure what is missing, and write the record and the pages."""
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    commit = clean_commit(ROOT)
    if sys.platform != "linux" or len(os.sched_getaffinity(0)) < 2:
        sys.exit("the measurements need Linux and two cores")
    folder = ROOT / "runs" / "results" / commit
    folder.mkdir(parents=True, exist_ok=True)
    try:
        take_missing([*TIMED], folder)
    except KeyboardInterrupt:
        sys.exit("stopped; the same command goes on with the measurement that was interrupted")

    measured = {name: json.loads((folder / f"{name}.json").read_text()) for name in TIMED}
    record = {"commit": commit, "date": f"{datetime.now(UTC):%Y-%m-%d}", "hardware": hardware(), **measured}
    RECORD.write_text(json.dumps(record) + "\n")
    figures.main()
    print("wrote benchmarks/figures.md; check that the words still fit the figures")


if __name__ == "__main__":
    main()
