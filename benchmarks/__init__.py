"""The measurements behind docs/results.md. README.md in this folder lists them."""

from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
RESULTS = ROOT / "benchmarks" / "results"
