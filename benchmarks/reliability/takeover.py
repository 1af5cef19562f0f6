"""The leader is killed for good at random instants and its disk is deleted; then it is cut off by partitions.

    .venv/bin/python -m benchmarks.reliability.takeover [--kills 20] [--partitions 3] [--seed 0] [--folder FOLDER]

Two validators with the default lease, three miners of `tiny` and a real etcd, on loopback; the code is in
tests/federation/takeovers.py. After each kill, the old leader starts again with an empty disk, and must follow.
Exits 1 unless the successor commits a round within 30 s, at most one committed round is repeated, and the miners'
receipts are exactly those of the last ledger. FOLDER, a new one, keeps runs and logs.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path
from statistics import median

_SECONDS = 30.0


def main() -> int:
    """Kill, compare, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--kills", type=int, default=20)
    parser.add_argument("--partitions", type=int, default=3)
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--folder", type=Path)
    given = parser.parse_args()
    if given.kills < 1:
        parser.error("--kills: at least 1")
    from tests.federation.takeovers import takeovers_alone  # not above: each forked process imports this file again

    from benchmarks.bench.report import commit, hardware

    source = {"bench": "takeover", "commit": commit(), "hardware": hardware()}
    with tempfile.TemporaryDirectory() as temporary:
        folder = (given.folder or Path(temporary)).resolve()
        folder.mkdir(parents=True, exist_ok=True)
        found = takeovers_alone(folder, given.kills, given.partitions, given.seed)
    worst = {name: max(kill[name] for kill in found["kills"]) for name in found["kills"][0]}
    counts = {"killed": given.kills, "cut_off": given.partitions}
    counts |= {"median_seconds": median(kill["seconds"] for kill in found["kills"])}
    holds = (
        worst["seconds"] <= _SECONDS and worst["repeated"] <= 1 and not found["not_in_ledger"] + found["undelivered"]
    )
    holds = holds and all(each["leaders"] == 1 for each in found["partitions"])
    print(json.dumps({**source, **counts, "worst": worst, **found, "holds": holds}, indent=2))
    return 0 if holds else 1


if __name__ == "__main__":
    sys.exit(main())
