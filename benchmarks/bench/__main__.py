"""The command line of the benchmarks in this folder: `python -m benchmarks.bench PART [FLAGS]`."""

import importlib
import sys
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks.bench.settings import BenchSettings, CodecBenchSettings, ComputeBenchSettings, RoundBenchSettings
from fedgpt2.cli.commands import HELP_FLAGS
from fedgpt2.cli.main import reported
from fedgpt2.cli.parsing import parse
from fedgpt2.errors import UsageError
from fedgpt2.system.launch.start_and_exit import exit_process, importing

_PROG = "python -m benchmarks.bench"


class Part(NamedTuple):
    """A benchmark. The module of its name has the function `run`."""

    settings: BenchSettings  # with the default values
    about: str
    example: str  # flags of the example that --help shows


PARTS: Mapping[str, Part] = {
    "transport": Part(
        BenchSettings(),
        "Measure the transfer of weights and gradients between validator and miners over loopback.",
        "--preset nano --repeats 3",
    ),
    "codec": Part(
        CodecBenchSettings(),
        "Measure how fast each codec is, and calculate how long its transfers take over a given link.",
        "--preset nano --repeats 3 --down 50 --up 10",
    ),
    "compute": Part(
        ComputeBenchSettings(),
        "Measure the time to compute the gradient of one batch on this CPU.",
        "--preset nano",
    ),
    "round": Part(
        RoundBenchSettings("nano"),
        "Measure the phases of a round: send, compute, receive, check, take the step.",
        "--preset tiny --repeats 3",
    ),
    "aggregation": Part(
        BenchSettings(),
        "Measure the time to combine 16 gradients into one, with each aggregation rule.",
        "--preset nano --repeats 3",
    ),
    "data": Part(
        BenchSettings("nano"),
        "Measure how fast data is prepared, and how fast a model trains on it.",
        "--preset tiny --repeats 3",
    ),
}


def main(argv: Sequence[str]) -> int:
    """Run the benchmark that the first word names; return the exit code. Raises UsageError."""
    if not argv or argv[0] in HELP_FLAGS:
        print(f"usage: {_PROG} PART [--NAME VALUE ...]\n")
        for name, part in PARTS.items():
            print(f"  {name:12} {part.about}")
        return 0 if argv else UsageError.exit_code
    name, *flags = argv
    if name not in PARTS:
        raise UsageError(f"unknown part {name}; one of {', '.join(PARTS)}")
    part = PARTS[name]
    prog = f"{_PROG} {name}"
    settings = parse(part.settings, flags, prog=prog, about=part.about, example=f"{prog} {part.example}")
    with importing():
        module = importlib.import_module(f"benchmarks.bench.{name}")
    code: int = module.run(settings)
    return code


if __name__ == "__main__":
    exit_process(reported("benchmarks.bench", lambda: main(sys.argv[1:])))
