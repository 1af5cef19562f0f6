"""Count the right answers of three sites, beside the pooled files, one site alone, and Flower's FedAvg.

FOLDER has train.csv and test.csv of Banking77, which Casanueva, Temčinas, Gerz, Henderson and Vulić (PolyAI, 2020)
labelled and published under CC BY 4.0: https://github.com/PolyAI-LDN/task-specific-datasets. Adapters on distilgpt2
learn to write the category of a customer's message. The set `all` has 77 categories, each with 30 rows for training and
40 for the test; `small` has 24, with 20 and 20. The sets `first` and `second` have 24 categories each, with all
their rows. A run is named SET-SPLIT-WAY-SEED; `open` means without a length, and `eps8` protected with ε = 8.

Each site is a network namespace with 100 Mbit/s down and 20 up, so this needs Linux and root. It has no route out, so
`join` gets the base from the hub's cache, and allows it by FEDGPT2_BASE__ALLOW. All other settings are the defaults.
The split `long` adds 16 rows to one site, which each join 20 messages. The split `ten` has ten small sites, which
share their noise in the run with `hostile1`.

Flower runs its deployment runtime, with TLS and known sites; that needs `openssl` and `ssh-keygen`. It has our prompt
format, adapters and epochs, in 20 rounds of FedAvg. It trains on all rows, whereas we hold a tenth out. Its recipe is
the one with the most right answers in three trials on the small set, which run the same steps in one process.

A protected run has adapters of rank 64 and no length. Its rival adds Opacus, with the same ε and epochs. The three
trials of its recipe divide the noise by the ratio of the sets' sizes.

Times last from the first command to the stored adapter, and bytes are those of all links, with packet headers. Flower's
commands include those for its keys and certificate, but not the writing of its app.

The claims hold if, on the set `all`, the sites are at most two points below the pooled files, above a site alone, and,
on the split `unlike`, not two points or more below Flower. With ε = 8, they must have 80 % right answers on `first`
and 86 % on `second`, and be ahead of Flower by more than the error. Ten sites that share their noise must have 84 %.
The result is printed as JSON.
"""

import argparse
import json
import signal
import sys
from datetime import UTC, datetime
from pathlib import Path

import torch

from benchmarks.bench.report import commit, hardware
from benchmarks.race.inputs import download_base
from benchmarks.sites import RECORD, SitesError, protected_figures
from benchmarks.sites.figures import claims
from benchmarks.sites.measuring import Benchmark
from benchmarks.sites.runs import RUNS
from benchmarks.sites.theirs import VERSION


def parse() -> argparse.Namespace:
    """Read the command line."""
    names = [run.name for run in RUNS]
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--flower", type=Path, metavar="DIR", help=f"after `pip install --target DIR flwr=={VERSION}`")
    parser.add_argument("--keep", type=Path, default="runs/sites", help="the runs' folder, which a later start reuses")
    parser.add_argument("--only", nargs="*", choices=names, default=names, metavar="RUN", help=", ".join(names))
    parser.add_argument("--record", action="store_true", help="also store the result, for `make docs`")
    given = parser.parse_args()
    for name in ("train.csv", "test.csv"):
        if not (given.folder / name).is_file():
            parser.error(f"{given.folder} has no {name}; name a folder with the two files of Banking77")
    return given


def main() -> int:
    """Measure the chosen runs that have no result, and print all results."""
    given = parse()
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # so that the machines are removed
    torch.set_num_threads(1)
    download_base()
    benchmark = Benchmark(given.folder, given.keep.resolve(), commit(), given.flower and given.flower.resolve())
    runs = {run.name: run for run in RUNS}
    chosen = [runs[name] for name in given.only]
    try:
        benchmark.check(chosen)
        for run in chosen:
            result = benchmark.measure(run)
            print(f"{run.name}: {result['right']} of {result['asked']} answers are right", file=sys.stderr)
    except SitesError as error:
        print(f"error: {error}", file=sys.stderr)
        return 2
    results = {run.name: result for run in RUNS if (result := benchmark.kept(run))}
    verdicts = claims(results) | protected_figures.claims(results)
    date = f"{datetime.now(UTC):%Y-%m-%d}"
    record = {"date": date, "hardware": hardware(), "rows": list(results.values()), "holds": verdicts}
    document = json.dumps(record, indent=2)
    print(document)
    if given.record:
        RECORD.write_text(document + "\n")
    return 1 if False in verdicts.values() else 0


if __name__ == "__main__":
    sys.exit(main())
