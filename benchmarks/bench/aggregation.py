"""`bench aggregation`: measure how long each rule takes to aggregate 16 contributions.

The contributions are simulated gradients in files. Each is a common signal plus noise of three times the signal's norm;
a quarter of them have the signal with the opposite sign. The results have a row for each aggregation rule, and the row
`read`, which only sums all values, for comparison. The library byzfl, if installed, aggregates only the first 10
million values of each contribution, because it needs much memory; `default@10M` is our rule `default` on these values.
"""

import contextlib
import shutil
import tempfile
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np

from benchmarks.bench.byzfl_baseline import VERSION, installed
from benchmarks.bench.report import Row, available_memory, interleave, ratios, report
from benchmarks.bench.settings import BenchSettings
from benchmarks.bench.worker import Worker
from fedgpt2.config import Model
from fedgpt2.errors import DiskFullError
from fedgpt2.system.launch.start_and_exit import SPIN_COUNT
from fedgpt2.validator.aggregation.interface import byzantine
from fedgpt2.validator.aggregation.registry import RULES

_MODULE = "benchmarks.bench.aggregation_worker"
_N = 16
_NOISE = 3.0
_CHUNK = 1 << 22  # values of a contribution written at once
_PEER_D = 10_000_000
_OURS = ("read", *RULES.names)
_PEERS = ("krum", "geometric_median", "trimmed_mean", "nnm_geometric_median", "nnm_trimmed_mean")
_BESIDE = ("mean", "default", "krum", "geometric_median", "trimmed_mean", "nnm_trimmed_mean")
_TARGETS = {"default/mean": 4.0, "mean/read": 2.0, "default/byzfl.nnm_geometric_median": 0.1}
_MEMORY = 1.2


def run(settings: BenchSettings) -> int:
    """Run the benchmark; return the exit code. Raises UsageError (unknown preset) and DiskFullError."""
    d = Model(settings.preset).shape.spec().parameters
    small = min(d, _peer_d())
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        _check_disk(folder, 4 * _N * d)
        _write_contributions(folder, d)
        rows: list[Row] = []
        if small < d and installed():  # byzfl needs too much memory for all d values
            rows = _measure(folder, small, settings.repeats, _BESIDE, _PEERS, f"{small / 1e6:.3g}M")
        rows = _measure(folder, d, settings.repeats, _OURS, _PEERS if small == d and installed() else (), "") + rows
    report("aggregation", rows, as_json=settings.json, notes=_notes(rows, d))
    return 0


def _measure(folder: Path, d: int, repeats: int, ours: Sequence[str], peers: Sequence[str], group: str) -> list[Row]:
    """Time our rules and those of byzfl, in turns, on the first d values of each contribution."""
    answers: dict[str, list[Mapping[str, float]]] = {}

    def turn(worker: Worker, rule: str, name: str) -> float:
        answer = worker("run", name=rule)
        answers.setdefault(name, []).append(answer)
        return float(answer["seconds"])

    suffix = f"@{group}" if group else ""
    with contextlib.ExitStack() as stack:
        where = (str(folder), str(_N), str(d))
        worker = stack.enter_context(Worker.start("fedgpt2", _MODULE, "fedgpt2", *where))
        turns = {rule + suffix: partial(turn, worker, rule, rule + suffix) for rule in ours}
        if peers:
            other = stack.enter_context(Worker.start("byzfl", _MODULE, "byzfl", *where, unset=(SPIN_COUNT,)))
            turns |= {f"byzfl.{rule}": partial(turn, other, rule, f"byzfl.{rule}") for rule in peers}
        seconds = interleave(turns, repeats)
    return [_row(name, times, answers[name], d, group) for name, times in seconds.items()]


def _row(name: str, seconds: Sequence[float], answers: Sequence[Mapping[str, float]], d: int, group: str) -> Row:
    peak = max(answer["peak_mb"] for answer in answers)
    memory = (peak - answers[0]["base_mb"]) / (4e-6 * _N * d)
    return Row(name, seconds, peak, {"d": d, "memory_per_contributions": round(memory, 3)}, group)


def _notes(rows: Sequence[Row], d: int) -> list[str]:
    """Return the lines to print below the table: speed and memory, each with its target."""
    times = ratios(rows)
    memory = next(row for row in rows if row.name == "default").extra["memory_per_contributions"]
    lines = [f"{_N} contributions of {d} values, {byzantine(_N, 0)} of them hostile: {4e-9 * _N * d:.2f} GB in files"]
    lines += [f"{pair} {times[pair]} (target {target})" for pair, target in _TARGETS.items() if pair in times]
    lines.append(f"default takes {memory} of the memory of the contributions (target {_MEMORY})")
    if not any(row.name.startswith("byzfl") for row in rows):
        lines.append(f"byzfl is not installed: python -m pip install --no-deps byzfl=={VERSION}")
    return lines


def _check_disk(folder: Path, size: int) -> None:
    """Raise DiskFullError if the disk has no space for the contributions, which take `size` bytes."""
    free = shutil.disk_usage(folder).free
    if free < 1.05 * size:
        raise DiskFullError(
            f"{folder.parent} has {free / 1e9:.1f} GB free, the contributions take {size / 1e9:.1f}; "
            "set TMPDIR to a folder with more, or take a smaller --preset"
        )


def _peer_d() -> int:
    """Return how many values of each contribution byzfl can aggregate in the free memory, at most 10 million.

    It keeps more than n x (n - f) x d values in memory. n: number of contributions; f: number of hostile ones; d:
    values of each contribution.
    """
    return min(_PEER_D, available_memory() // (6 * _N * (_N - byzantine(_N, 0))))


def _write_contributions(folder: Path, d: int) -> None:
    """Write the contributions to 0.bin … 15.bin, in fp32."""
    random = np.random.default_rng(0)
    with contextlib.ExitStack() as stack:
        files = [stack.enter_context((folder / f"{i}.bin").open("wb")) for i in range(_N)]
        for start in range(0, d, _CHUNK):
            size = min(_CHUNK, d - start)
            signal = random.standard_normal(size, dtype=np.float32)
            for i, file in enumerate(files):
                noise = random.standard_normal(size, dtype=np.float32)
                noise *= np.float32(_NOISE)
                noise += -signal if i < byzantine(_N, 0) else signal
                file.write(noise.data)
