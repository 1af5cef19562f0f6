"""The validator's time and disk per round with few and with many sparse answers.

    python benchmarks/many_answers.py [--miners 4 64] [--devices gpu cpu] [--model small] [--codec NAME] [--json]

The validator is the real program, with the default rule and an audit of every miner in every round. Its miners
(`many_answers_programs.py`) are one other process on loopback, which sends prepared random answers in `sparse256`,
and gets updates in `signs256`. Times are the CPU time of the validator's process from commit to commit.

`gpu`: on the emulated GPU of `busy.py`, the median of the rounds after the sixth; the miners share a full batch of
1,048,576 tokens. Host seconds are without the emulator; device seconds are a projection for an A100. `cpu`: all work is
done by one thread; only round 1, with orders of 64 tokens, since even that takes minutes.

Network seconds are the event loop's part of either. Disk is the run directory with one checkpoint, plus
the scratch files.

It holds if, with the most miners, host seconds and disk are at most 4 times those with the fewest. Needs Linux, and for
`small` 8 GB of memory and 5 GB of disk.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import Any

from busy import write_text
from fedgpt2.bench.report import commit, hardware
from fedgpt2.config.training import PLANNED_ANSWERS

HERE = Path(__file__).resolve().parent
PROGRAMS = (sys.executable, str(HERE / "many_answers_programs.py"))
MOST = 4.0
_BARS = ("host_seconds", "disk_mb")
_SHORT = (
    *("--data.source", "sample", "--data.max_pages", "1", "--data.windows", "2", "--data.seq_len", "32"),
    *("--run.eval_windows", "1", "--run.score_windows", "2"),
)
_IN_DOUBT = 6  # first rounds, whose audits are twice as large
_FILES = 9  # of text, with 6M tokens each

Figures = dict[str, Any]


def main() -> int:
    """Measure, print; 0 when it holds."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--miners", type=int, nargs=2, default=[4, 64], metavar=("FEW", "MANY"))
    parser.add_argument("--devices", nargs="+", default=["gpu", "cpu"], choices=["gpu", "cpu"])
    parser.add_argument("--model", default="small")
    parser.add_argument("--codec", default="sparse256", choices=PLANNED_ANSWERS[1:])
    parser.add_argument("--rounds", type=int, default=3, help="measured on the emulated GPU")
    parser.add_argument("--windows", type=int, default=1024, help="of all orders of a round on the emulated GPU")
    parser.add_argument("--folder", type=Path, help="for the run's temporary files, on the disk to be measured")
    parser.add_argument("--json", action="store_true")
    given = parser.parse_args()
    if min(*given.miners, given.rounds) < 1:
        parser.error("--miners and --rounds must be at least 1")
    document: Figures = {"bench": "many-answers", "commit": commit(), "hardware": hardware(), "miners": given.miners}
    for device in given.devices:
        few, many = (measure(given, device, count) for count in given.miners)
        ratios = {name: round(many[name] / few[name], 2) for name in few if few[name]}
        document[device] = {"few": few, "many": many, "ratios": ratios}
    document["holds"] = all(document[each]["ratios"].get(bar, 0.0) <= MOST for each in given.devices for bar in _BARS)
    print(json.dumps(document, indent=2) if given.json else "\n".join(lines(document, given.devices)))
    return 0 if document["holds"] else 1


def lines(document: Mapping[str, Any], devices: Sequence[str]) -> Iterator[str]:
    """Yield a table of the figures."""
    yield f"{'miners':24}{document['miners'][0]:>10}{document['miners'][1]:>10}{'ratio':>8}"
    for device in devices:
        few, many, ratios = (document[device][part] for part in ("few", "many", "ratios"))
        yield from (f"{device} {name:20}{few[name]:10.2f}{many[name]:10.2f}{ratios.get(name, ''):>8}" for name in few)
    yield "holds" if document["holds"] else f"does not hold: host seconds or disk grow more than {MOST:g} times"


def measure(given: argparse.Namespace, device: str, count: int) -> Figures:
    """Run a validator with `count` miners; returns its figures per round."""
    rounds = _IN_DOUBT + given.rounds if device == "gpu" else 1
    with tempfile.TemporaryDirectory(dir=given.folder) as name, miners(given.model, given.codec, count) as ports:
        folder = Path(name).resolve()
        flags = (
            *("--device", "cuda:0" if device == "gpu" else "cpu", "--run.threads", "1", "--model.preset", given.model),
            *("--axons", *ports, "--round.min_miners", str(count), "--round.quorum", "1", "--round.overlap", "false"),
            *("--codec.gradient", given.codec, "--codec.update", "signs256", "--data.max_slots", str(count)),
            *(_whole_batch(folder, given.windows // count) if device == "gpu" else _SHORT),
            *("--run.dir", "run", "--dashboard.port", "0", "--log.format", "lines"),
        )
        environment = _environment() | {"HOME": str(folder)}
        command = [*PROGRAMS, "validator", str(rounds), *flags]
        if subprocess.run(command, cwd=folder, env=environment, stdout=sys.stderr, check=False).returncode:
            raise SystemExit("the validator failed; its output is above")
        events, records = (_read(folder / each) for each in ("events.jsonl", "run/rounds.jsonl"))
        stored = sum(path.stat().st_size for path in (folder / "run").rglob("*") if path.is_file())
    if any(len(each["evidence"]["traces"]) < count or not each["applied"] for each in records):
        raise SystemExit("a round had no step, or not all miners were admitted and audited")
    return summary(events[_IN_DOUBT * (device == "gpu") : rounds + 1], records[-1], stored)


def _whole_batch(folder: Path, windows: int) -> Sequence[str]:
    """Write text like RefinedWeb's; return the flags for orders of so many `windows`."""
    write_text(folder / "text", _FILES)
    return "--data.source", f"parquet:{folder}/text/*.parquet", "--data.windows", str(windows)


def summary(events: Sequence[Mapping[str, float]], record: Mapping[str, Any], stored: int) -> Figures:
    """Return the medians of what was used between `events`; `stored`: bytes of the run directory."""
    used = [{name: after[name] - before[name] for name in after} for before, after in pairwise(events)]
    seconds = {"cpu_seconds": median(each["cpu"] for each in used)}
    if events[-1]["device"]:
        host = median(each["cpu"] - each["emulator"] for each in used)
        seconds = {"host_seconds": host, "device_seconds": median(each["device"] for each in used)}
    seconds["network_seconds"] = median(each["loop"] for each in used)
    sizes = {
        "received_mb": record["bytes"]["up"],
        "disk_mb": stored + events[-1]["scratch"],
        "scratch_mb": events[-1]["scratch"],
        "written_mb": median(each["written"] for each in used),
    }
    return {name: round(value, 3) for name, value in (seconds | {k: size / 1e6 for k, size in sizes.items()}).items()}


@contextmanager
def miners(model: str, codec: str, count: int) -> Iterator[list[str]]:
    """Run the miners in a process of their own; yields their ports."""
    command = [*PROGRAMS, "miners", model, codec, str(count)]
    with subprocess.Popen(command, env=_environment(), stdout=subprocess.PIPE, text=True) as process:
        try:
            if not (ports := process.stdout.readline().split() if process.stdout else []):
                raise SystemExit("the miners did not start; their output is above")
            yield ports
        finally:
            process.terminate()


def _environment() -> dict[str, str]:
    inherited = {key: value for key, value in os.environ.items() if not key.startswith("FEDGPT2_")}
    return inherited | {"PYTHONPATH": f"{HERE.parent / 'src'}{os.pathsep}{HERE.parent}"}


def _read(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text().splitlines()]


if __name__ == "__main__":
    sys.exit(main())
