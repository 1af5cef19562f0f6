"""Three validators with runs of their own and unequal stakes share six miners of `tiny` on a fake chain.

    .venv/bin/python benchmarks/sharing.py [--stakes 4 2 1] [--miners 6] [--rounds 70] [--seconds 2]

Real processes on loopback; tests/federation/sharing.py has the code. Each gradient is stretched to `--seconds`, so that
the miners are what is scarce, and not this machine's processor. It holds if each validator's share of the rounds is
within 20 % of its share of the stake, and if every miner had an order in every round and had its answer admitted. Exits
1 otherwise. The runs send updates, so each miner should receive each run's complete weights once.
"""

import argparse
import json
import sys
import tempfile
from contextlib import closing
from pathlib import Path


def main() -> int:
    """Run, check, print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--stakes", type=int, nargs="+", default=[4, 2, 1])
    parser.add_argument("--miners", type=int, default=6)
    parser.add_argument("--rounds", type=int, default=70)
    parser.add_argument("--seconds", type=float, default=2.0)
    given = parser.parse_args()
    sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
    # not above: each process that it forks imports this file again
    from tests.federation.federation import Federation, write_corpus
    from tests.federation.program import start_server
    from tests.federation.sharing import share

    from fedgpt2.bench.report import commit, hardware

    start_server()
    with (
        tempfile.TemporaryDirectory() as name,
        closing(Federation(Path(name), write_corpus(Path(name) / "corpus.txt"))) as federation,
    ):
        found = share(federation, given.stakes, given.miners, given.rounds, given.seconds)
    found["holds"] = found["worst_deviation"] <= 0.2 and not found["not_admitted"] and not found["left_out"]
    print(json.dumps({"bench": "sharing", "commit": commit(), "hardware": hardware(), **found}, indent=2))
    return 0 if found["holds"] else 1


if __name__ == "__main__":
    sys.exit(main())
