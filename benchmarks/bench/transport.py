"""`bench transport`: measure how long it takes to send weights to miners and gradients back, on this machine.

Four candidates take turns, each with a validator process and two miner processes. `fedgpt2` is the real validator and
miner, with signatures and digests, and `encrypted` the same with TLS, as between machines; `aiohttp` is a simple
program with aiohttp and safetensors; `tcp` sends the same bytes over plain sockets. `memcpy` only copies the bytes, the
least that TCP must do on one machine. A name ending in `.2` is a measurement with two miners at once.
"""

import contextlib
import importlib.util
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import median

from benchmarks.bench.report import Row, available_memory, interleave, ratios, report
from benchmarks.bench.settings import BenchSettings
from benchmarks.bench.worker import Worker, forget_peak, memory
from fedgpt2.config import Model
from fedgpt2.errors import SetupError, UsageError
from fedgpt2.system.free_ports import free_ports
from fedgpt2.system.launch.child import with_same_imports
from fedgpt2.system.launch.local_miners import miner_flags
from fedgpt2.system.launch.process_group import ProcessGroup
from fedgpt2.training import codec
from fedgpt2.types import Schema

_MODULES = "benchmarks.bench.transport_"
_MINERS = (1, 2)
_PROCESS = 300_000_000  # bytes that a process needs without any tensors
_TARGETS = {"aiohttp": 0.7, "tcp": 3.0}

Peaks = dict[str, tuple[float, float]]  # row name -> peak memory of the validator and of a miner, in MB


@dataclass(frozen=True)
class Candidate:
    """An implementation to be measured: its validator, and the process ids of its miners."""

    name: str
    validator: Worker
    miners: Sequence[int]
    method: str = "trip"  # of the validator

    def trip(self, miners: int, peaks: Peaks) -> float:
        """Send weights to `miners` miners and gradients back; returns the seconds, and updates `peaks`."""
        processes = (self.validator.pid, *self.miners[:miners])
        for process in processes:
            forget_peak(process)
        seconds = float(self.validator(self.method, miners=miners))
        validator, *others = (memory(process)["peak_mb"] for process in processes)
        name = row_name(self.name, miners)
        before = peaks.get(name, (0.0, 0.0))
        peaks[name] = (max(before[0], validator), max(before[1], *others))
        return seconds


def run(settings: BenchSettings) -> int:
    """Run the benchmark; return the exit code. Raises UsageError for an unknown preset or missing safetensors."""
    schema = Model(settings.preset).shape.schema()
    if importlib.util.find_spec("safetensors") is None:
        raise UsageError("bench transport measures against safetensors: python -m pip install safetensors")
    body = codec.get("fp32", "gradient").longest_body(schema)
    _check_memory(settings.preset, body)
    with tempfile.TemporaryDirectory() as folder, contextlib.ExitStack() as stack:
        own = stack.enter_context(ours(settings.preset, folder, max(_MINERS)))
        aiohttp = stack.enter_context(_baseline("aiohttp", settings.preset))
        tcp = stack.enter_context(_baseline("tcp", str(body)))
        # limit for our processes: their memory before the first trip, plus two encoded gradients
        bases = own.validator("memory")["resident_mb"], max(memory(miner)["resident_mb"] for miner in own.miners)
        limits = {side: base + 2 * body / 1e6 for side, base in zip(("validator", "miner"), bases, strict=True)}
        peaks: Peaks = {}
        candidates = own, replace(own, name="encrypted", method="encrypted_trip"), aiohttp, tcp
        turns: dict[str, Callable[[], float]] = {
            row_name(each.name, n): partial(each.trip, n, peaks) for each in candidates for n in _MINERS
        }
        turns |= {row_name("memcpy", n): partial(_copy, tcp.validator, n) for n in _MINERS}
        rows = _rows(interleave(turns, settings.repeats), peaks, limits)
    report("transport", rows, as_json=settings.json, notes=_notes(rows, schema, body))
    return 0


def _check_memory(preset: str, body: int) -> None:
    """Raise SetupError if there is not enough memory for all candidates at the same time."""
    miners = max(_MINERS)
    needed, free = (12 + 12 * miners) * body + (3 + 2 * miners) * _PROCESS, available_memory()
    if free < needed:
        raise SetupError(
            f"bench transport --preset {preset} needs {needed / 1e9:.0f} GB of memory, {free / 1e9:.0f} GB are free; "
            "try a smaller preset"
        )


def row_name(candidate: str, miners: int) -> str:
    """Return the name of a row in the table of results: `fedgpt2` with one miner, `fedgpt2.2` with two."""
    return candidate if miners == 1 else f"{candidate}.{miners}"


@contextlib.contextmanager
def ours(preset: str, folder: str, miners: int) -> Iterator[Candidate]:
    """Start our validator and miners; wallets, receipts and logs are in `folder`."""
    ports = free_ports(miners)
    with ProcessGroup(Path(folder) / "logs") as processes:
        for number, port in enumerate(ports, 1):
            flags = miner_flags(Path(folder), number, port)
            processes.start(f"miner-{number}", f"{_MODULES}miner", flags, with_same_imports({}))
        with Worker.start("fedgpt2", f"{_MODULES}validator", preset, folder, *map(str, ports)) as validator:
            yield Candidate("fedgpt2", validator, [processes.pid(f"miner-{n}") for n in range(1, miners + 1)])


@contextlib.contextmanager
def _baseline(name: str, size: str) -> Iterator[Candidate]:
    """Start validator and miners of a baseline. `size`: model preset for `aiohttp`, number of bytes for `tcp`."""
    with contextlib.ExitStack() as stack:
        miners = [
            stack.enter_context(Worker.start(f"{name} miner {seed}", f"{_MODULES}{name}", "miner", size, str(seed)))
            for seed in range(1, max(_MINERS) + 1)
        ]
        ports = [str(miner("port")) for miner in miners]
        validator = stack.enter_context(Worker.start(name, f"{_MODULES}{name}", "validator", size, *ports))
        yield Candidate(name, validator, [miner.pid for miner in miners])


def _copy(validator: Worker, miners: int) -> float:
    """Measure how long it takes to copy one body in memory; return the least copying time of a trip, in seconds.

    A trip transfers two bodies per miner: weights and gradient. In each transfer, sender and receiver copy the bytes,
    at best at the same time.
    """
    return 2 * miners * float(validator("copy"))


def _rows(seconds: Mapping[str, Sequence[float]], peaks: Peaks, limits: Mapping[str, float]) -> list[Row]:
    rows = []
    for name, times in seconds.items():
        validator, miner = peaks.get(name, (0.0, 0.0))
        extra: dict[str, float | str] = {"validator_peak_mb": round(validator, 1), "miner_peak_mb": round(miner, 1)}
        if name.startswith("fedgpt2"):
            extra |= {f"{side}_limit_mb": round(limit, 1) for side, limit in limits.items()}
        extra["share_of_limit"] = round(_share(name, seconds), 3)
        rows.append(Row(name, times, max(validator, miner), extra))
    return rows


def _share(name: str, seconds: Mapping[str, Sequence[float]]) -> float:
    """Compute a candidate's speed relative to `tcp`, or that of `tcp` relative to `memcpy`; median over turns."""
    kind, dot, number = name.partition(".")
    limit = ("memcpy" if kind in ("tcp", "memcpy") else "tcp") + dot + number
    return median(best / own for best, own in zip(seconds[limit], seconds[name], strict=True))


def _notes(rows: Sequence[Row], schema: Schema, body: int) -> list[str]:
    """Return the lines below the table: speed and memory of `fedgpt2`, with the targets for them."""
    times, by_name = ratios(rows), {row.name: row for row in rows}
    lines = [
        f"{len(schema)} tensors, {body / 1e6:.1f} MB out and as much back; limit of tcp is memcpy, of the rest tcp"
    ]
    for name, suffix in ((row_name("fedgpt2", n), row_name("", n)) for n in _MINERS):
        reached = ", ".join(
            f"{times[f'{name}/{peer}{suffix}']:.2f}x {peer}{suffix} (target {target})"
            for peer, target in _TARGETS.items()
        )
        extra = by_name[name].extra
        held = (
            f"{side} {extra[f'{side}_peak_mb']} of {extra[f'{side}_limit_mb']} MB" for side in ("validator", "miner")
        )
        lines.append(f"{name}: {reached}; {', '.join(held)}")
    return lines
