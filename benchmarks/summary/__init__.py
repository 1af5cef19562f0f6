"""`make results`: the projections for several GPUs; and the tables of the pages."""

from benchmarks import RESULTS

RECORD = RESULTS / "summary.json"
