"""Record the aggregates that byzfl's rules compute, so that tests can compare ours with them without byzfl.

    pip install --no-deps byzfl==0.0.11        (never with its dependencies: they replace torch and take 6 GB)
    PYTHONPATH=src python scripts/record_byzfl.py tests/golden/byzfl.json

All rows are finite, and byzfl's geometric median is iterated until it converges. Two of its rules are left out:
bucketing, which draws at random, and centred clipping, which starts at zero (ours does not).
"""

import argparse
import json
from pathlib import Path

import numpy as np
import torch

from benchmarks.bench.byzfl_baseline import VERSION, byzfl_rules
from fedgpt2.validator.aggregation.registry import RULES

CASES = ((4, 1), (5, 0), (5, 1), (7, 2), (10, 3), (13, 3), (13, 4))  # n rows, f hostile
D = 6


def case(n: int, f: int) -> dict[str, object]:
    """Return n random rows, f, and the aggregate that each rule computes from them."""
    rng = np.random.default_rng(100 * n + f)
    rows = torch.from_numpy((rng.standard_normal((n, D)) * rng.uniform(0.5, 2.0, (n, 1)) + 0.5).astype(np.float32))
    clip = float(np.median(np.linalg.norm(rows.double().numpy(), axis=1)))
    rules = byzfl_rules(f, clip, smoothing=1e-7, iterations=20_000)
    expected = {name: rules[name](rows.clone()).tolist() for name in RULES.names if name in rules}
    return {"f": f, "rows": rows.tolist(), "expected": expected}


def main() -> None:
    """Write the file."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("output", type=Path, help="the .json to write")
    args = parser.parse_args()
    torch.set_num_threads(1)
    cases = [case(n, f) for n, f in CASES]
    args.output.write_text(json.dumps({"byzfl": VERSION, "cases": cases}, indent=1) + "\n")


if __name__ == "__main__":
    main()
