"""What all measurements of one call share."""

import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.gpu.inputs import Inputs
from benchmarks.gpu.programs import Card
from benchmarks.gpu.results import OURS, Result, Results
from benchmarks.gpu.rows import Row
from benchmarks.gpu.table import page, summary


@dataclass(frozen=True, kw_only=True)
class Bench:
    """The card, the inputs, the folders and the results so far."""

    card: Card
    inputs: Inputs
    work: Path  # for the programs' working folders
    out: Path  # for logs and results
    results: Results
    began: float = field(default_factory=time.monotonic)

    def say(self, news: str) -> None:
        """Show progress, apart from the table."""
        print(f"{time.monotonic() - self.began:4.0f} s  {news}", file=sys.stderr, flush=True)

    def result(self, row: Row, program: str = OURS) -> Result:
        """Return what is known of a program; it is empty if that has not run."""
        return self.results.rows.get(row.name, {}).get(program, Result())

    def keep(self, row: Row, program: str, result: Result) -> None:
        """Store a result and the table at once, so that a time limit loses nothing."""
        self.results.rows.setdefault(row.name, {})[program] = result
        self.results.write(self.out)
        (self.out / "table.md").write_text(page(self.results))
        self.say(f"{row.name}, {program}: {summary(result)}")
