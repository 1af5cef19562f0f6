"""What all measurements of one call share."""

import argparse
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks import ROOT
from benchmarks.gpu.inputs import FEW, USUAL, Inputs
from benchmarks.gpu.programs import Card
from benchmarks.gpu.results import COLD, WARM, Result, Results, Speed
from benchmarks.gpu.rows import Row
from benchmarks.gpu.table import page, summary

_FOLDER = ROOT / "runs" / "bench-gpu"


def bench_parser(description: str | None) -> argparse.ArgumentParser:
    """Return a parser with the flags that `Bench.of` reads."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--work", type=Path, default=_FOLDER / "work", help="the folder that keeps the inputs; lora-8b needs 16 GB")
    add("--out", type=Path, help="the folder for results and logs; results that it has already are added to")
    add("--tiny", action="store_true", help="try the benchmark with tiny models, also on a CPU")
    return parser


@dataclass(frozen=True, kw_only=True)
class Bench:
    """The card, the inputs, the folders and the results so far."""

    card: Card
    inputs: Inputs
    work: Path  # for the programs' working folders
    out: Path  # for logs and results
    results: Results
    began: float = field(default_factory=time.monotonic)

    @classmethod
    def of(cls, given: argparse.Namespace) -> "Bench":
        """Find the card, and make the folder for the results. Raises SystemExit."""
        card = Card()
        if not card.gb and not given.tiny:
            raise SystemExit("torch finds no GPU; --tiny tries the benchmark on the CPU")
        out = (given.out or _FOLDER / time.strftime("%Y-%m-%d-%H%M%S")).resolve()
        out.mkdir(parents=True, exist_ok=True)
        work = given.work.resolve()
        inputs = Inputs(work / "tiny-inputs", FEW) if given.tiny else Inputs(work / "inputs", USUAL)
        results = Results.read(out, f"{card.name}, tiny models" if given.tiny else card.name)
        return cls(card=card, inputs=inputs, work=work, out=out, results=results)

    def say(self, news: str) -> None:
        """Show progress, apart from the table."""
        print(f"{time.monotonic() - self.began:4.0f} s  {news}", file=sys.stderr, flush=True)

    def result(self, row: Row, program: str) -> Result:
        """Return what is known of a program; it is empty if that has not run."""
        return self.results.rows.get(row.name, {}).get(program, Result())

    def steady_step(self, row: Row) -> int:
        """Return the tokens in our last steps, or the row's usual number if we have not run."""
        speeds = self.result(row, WARM).speeds or self.result(row, COLD).speeds
        return speeds[0].step if speeds else row.step

    def keep(self, row: Row, program: str, result: Result) -> None:
        """Store a result and the table at once, so that a time limit loses nothing."""
        self.results.rows.setdefault(row.name, {})[program] = result
        self._write()
        self.say(f"{row.name}, {program}: {summary(result)}")

    def keep_products(self, row: Row, speed: Speed) -> None:
        """Store the rate of a step's bare products."""
        self.results.products[row.name] = speed
        self._write()
        self.say(f"{row.name}, bare products: {summary(Result(speeds=[speed]))}")

    def _write(self) -> None:
        self.results.write(self.out)
        (self.out / "table.md").write_text(page(self.results))
