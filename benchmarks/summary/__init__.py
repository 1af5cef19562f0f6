"""`make results`: the measurements of docs/results.md, and the page's tables and picture."""

from benchmarks import RESULTS

RECORD = RESULTS / "summary.json"
