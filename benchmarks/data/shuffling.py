"""Train the scale model on two sorted files, by `fedgpt2 train` and by a plain loop that shuffles all sequences.

    apt-get install dict-gcide
    .venv/bin/python -m benchmarks.data.shuffling [--seeds 1337 1 2]

The files are the included speeches in order of year, and a dictionary in alphabetical order. Both sides begin with the
same weights, train on 3.7M tokens with the same settings, and are measured by the loop's code on the same held-out
text. It prints JSON, and exits with 1 if the mean loss of `train` is more than 0.02 above the loop's.
"""

import argparse
import json
import lzma
import sys
import tempfile
from importlib.resources import files
from pathlib import Path
from statistics import fmean

from safetensors.torch import save_file

from benchmarks.bench.report import commit, hardware
from benchmarks.data import dictionary
from benchmarks.timing import timed
from fedgpt2.api.runs import open_run
from fedgpt2.config import DataSource
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.page_source import Pool
from fedgpt2.data.sources import open_source
from fedgpt2.model.network import random_weights

TOKENS = 3_700_000
TOLERANCE = 0.02


def speeches() -> bytes:
    """Return the included speeches as one file."""
    return lzma.decompress((files("fedgpt2.data") / "assets" / "sotu.xz").read_bytes())


def compare(text: bytes, seed: int, folder: Path) -> dict[str, float]:
    """Return the validation losses of `train` and of the loop."""
    (folder / "my.txt").write_bytes(text)
    flags = f"--model.preset scale --data.source my.txt --tokens {TOKENS} --run.seed {seed} --run.dir run"
    timed(["-m", "fedgpt2", "train", *flags.split()], folder)

    run = open_run(folder / "run")
    source = open_source(DataSource(str(folder / "my.txt"), cache=str(folder / "cache")), read_manifest(run.path))
    for name, pool in (("training", Pool.ASSIGN), ("validation", Pool.REPORT)):
        pages = ("<|endoftext|>".join(source.documents(pool, page)) for page in range(source.pools[pool]))
        (folder / f"{name}.txt").write_text("".join(pages), encoding="utf-8")
    initial = random_weights(run.shape, seed).views
    save_file({name: values.clone() for name, values in initial.items()}, folder / "initial.safetensors")
    trained = sum(record.tokens for record in run.records())
    job = run.facts["settings"]["optimizer"] | {"tokens": TOKENS, "seed": seed}
    (folder / "job.json").write_text(json.dumps(job))
    _, printed = timed(["-m", "benchmarks.data.shuffling_loop", "."], folder)
    return {"seed": seed, "tokens": trained, **json.loads(printed)}


def main() -> int:
    """Run and print."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seeds", type=int, nargs="+", default=[1337, 1, 2])
    seeds = parser.parse_args().seeds
    document = {"commit": commit(), "hardware": hardware(), "seeds": len(seeds), "rows": []}
    for name, text in (("speeches", speeches()), ("dictionary", dictionary.text())):
        runs = []
        for seed in seeds:
            with tempfile.TemporaryDirectory() as folder:
                runs.append(compare(text, seed, Path(folder)))
            print(name, runs[-1], file=sys.stderr, flush=True)
        gaps = [run["train"] - run["loop"] for run in runs]
        means = {side: fmean(run[side] for run in runs) for side in ("train", "loop")}
        document["rows"].append({"name": name, **means, "best": min(gaps), "worst": max(gaps), "runs": runs})
    print(json.dumps(document))
    return 0 if all(row["train"] <= row["loop"] + TOLERANCE for row in document["rows"]) else 1


if __name__ == "__main__":
    sys.exit(main())
