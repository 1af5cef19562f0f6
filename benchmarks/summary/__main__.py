"""Measure the tables of docs/results.md, except the race, on this commit, and write the page: `make results`.

It needs Linux, two idle cores, 20 GB of memory and the hub. Finished measurements are kept
in runs/results/COMMIT, so you can stop it at any time, and the same command goes on.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

from benchmarks import ROOT, figures
from benchmarks.summary import RECORD
from benchmarks.summary.measurements import TIMED, VIRTUAL
from fedgpt2.tools.bench.report import hardware


def clean_commit(root: Path) -> str:
    """Return the commit that is checked out in `root`. Exits if a file is changed, or is new and not ignored."""
    git = partial(subprocess.check_output, cwd=root, text=True)
    if changed := git(["git", "status", "--porcelain"]).splitlines():
        sys.exit(f"results must name a commit, but {changed[0][3:]} is not committed; commit or stash your changes")
    return git(["git", "rev-parse", "--short=8", "HEAD"]).strip()


def take_missing(names: Sequence[str], folder: Path, at_once: int) -> None:
    """Take the measurements that `folder` lacks, each in a process of its own. Exits if one fails."""
    pool = ThreadPoolExecutor(at_once)
    try:
        list(pool.map(partial(_take, folder), [name for name in names if not (folder / f"{name}.json").exists()]))
    finally:
        pool.shutdown(cancel_futures=True)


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
        take_missing([*TIMED], folder, at_once=1)
        take_missing([*VIRTUAL], folder, at_once=len(os.sched_getaffinity(0)))
    except KeyboardInterrupt:
        sys.exit("stopped; the same command goes on with the measurement that was interrupted")

    measured = {name: json.loads((folder / f"{name}.json").read_text()) for name in TIMED | VIRTUAL}
    record = {"commit": commit, "date": f"{datetime.now(UTC):%Y-%m-%d}", "hardware": hardware(), **measured}
    RECORD.write_text(json.dumps(record) + "\n")
    figures.main()
    print("wrote docs/results.md; check that the words still fit the figures")


if __name__ == "__main__":
    main()
