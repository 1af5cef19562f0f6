"""`bench compute`: time a gradient in our code and in transformers, and compare with the hardware's limit.

Times are measured on random tokens. The gradients' values are compared on real text, before and after training.
"""

import contextlib
import importlib.util
import math
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from statistics import median

import numpy as np

from benchmarks.bench.report import Row, interleave, ratios, report
from benchmarks.bench.settings import ComputeBenchSettings
from benchmarks.bench.worker import Worker
from fedgpt2.config import Data, Model
from fedgpt2.data.sources import open_corpus
from fedgpt2.errors import UsageError
from fedgpt2.model.network import random_weights
from fedgpt2.system.launch.start_and_exit import SPIN_COUNT
from fedgpt2.types import ModelShape

_MODULE = "benchmarks.bench.compute_worker"
_REFERENCE = "transformers.fp32"
_MOST_SECONDS = 200.0  # time limit of the timed part; the whole benchmark then takes at most five minutes
_STEP_TOKENS = 256  # tokens of a training step
_STEP_LR = 3e-4
_COMPARED = 4  # number of windows on which gradients are compared


def candidates(precision: str) -> tuple[str, ...]:
    """Return the names of the programs to compare, ours first. `precision`: bf16 or fp32, whichever is faster here."""
    plain = ("fedgpt2.fp32",) if precision == "bf16" else ()
    best = f"transformers.sdpa.{precision}"
    return ("fedgpt2", *plain, _REFERENCE, best, f"{best}.malloc")


def limits(precision: str) -> tuple[str, ...]:
    """Return the names of the programs that only multiply matrices, to measure the limit of the hardware."""
    return ("limit.bf16", "limit.fp32") if precision == "bf16" else ("limit.fp32",)


def flops(shape: ModelShape, windows: int, length: int) -> float:
    """Count the floating point operations of a gradient: matrix products only, and attention as if it had no mask."""
    return float(windows * length * shape.spec().flops(length))


def run(settings: ComputeBenchSettings) -> int:
    """Run the benchmark and print the results; return the exit code.

    The timed batch has windows of at most 256 tokens. Gradients are compared at initialisation and after `steps`
    optimizer steps. Raises UsageError for an unknown preset, too few `tokens` for a window, or missing transformers.
    """
    shape = Model(settings.preset).shape
    length = min(256, shape.block_size)
    windows = settings.tokens // length
    if not windows:
        raise UsageError(f"--tokens {settings.tokens}: at least {length}, one sequence")
    if importlib.util.find_spec("transformers") is None:
        raise UsageError("bench compute measures against transformers: python -m pip install 'transformers>=5'")
    with tempfile.TemporaryDirectory() as name, contextlib.ExitStack() as stack:
        folder = Path(name)

        def start(name: str) -> Worker:
            unset = () if "fedgpt2" in name else (SPIN_COUNT,)  # the others keep OpenMP's default
            return stack.enter_context(Worker.start(name, _MODULE, name, settings.preset, unset=unset))

        ours = start("fedgpt2")
        precision = ours("precision")
        others = (*candidates(precision)[1:], *limits(precision))
        workers = {"fedgpt2": ours} | {name: start(name) for name in others}
        (folder / "initial.bin").write_bytes(random_weights(shape, 0).memory())
        seconds = _measure(workers, shape, windows, length, settings.repeats, folder)
        peaks = {name: float(worker("memory")["peak_mb"]) for name, worker in workers.items()}
        cosines = _compare(workers, shape, length, settings.steps, folder)
    rows = []
    for name, times in seconds.items():
        speed = flops(shape, windows, length) / median(times) / 1e9
        limit = min(seconds["limit.fp32" if "fp32" in name else f"limit.{precision}"])
        extra = {
            "tokens_per_s": round(windows * length / median(times)),
            "gflops": round(speed),
            "share_of_limit": round(limit / median(times), 3),
        }
        rows.append(Row(name, times, peaks[name], extra | cosines.get(name, {})))
    batch = f"batch {windows} x {length} tokens; shares are of the fastest limit row"
    report("compute", rows, as_json=settings.json, notes=[batch, *_notes(rows, precision, settings.steps)])
    return 0


def _measure(
    workers: Mapping[str, Worker], shape: ModelShape, windows: int, length: int, repeats: int, folder: Path
) -> dict[str, list[float]]:
    """Measure how long each candidate takes for a gradient, in turns; returns the seconds by name."""
    random, path = np.random.default_rng(0), str(folder / "random.npy")
    np.save(path, random.integers(0, shape.vocab_size, (windows, length + 1)))
    turns = {}
    for name, worker in workers.items():
        if name.startswith("limit."):
            turns[name] = partial(_second, worker, "multiply", flops=flops(shape, windows, length))
        else:
            worker("load", path=str(folder / "initial.bin"))
            turns[name] = partial(_second, worker, "gradient", path=path)
    return interleave(turns, repeats, warm_up=False, most_seconds=_MOST_SECONDS)


def _second(worker: Worker, command: str, **arguments: object) -> float:
    """Call a command twice; returns the seconds of the second call. Then the worker releases its memory."""
    worker(command, **arguments)
    start = time.perf_counter()
    worker(command, **arguments)
    seconds = time.perf_counter() - start
    worker("release")
    return seconds


def _compare(
    workers: Mapping[str, Worker], shape: ModelShape, length: int, steps: int, folder: Path
) -> dict[str, dict[str, float]]:
    """Compute the cosine of each candidate's gradient with that of `_REFERENCE`, before and after training."""
    text = _text(length, _COMPARED + steps * max(1, _STEP_TOKENS // length))
    np.save(folder / "text.npy", text[:_COMPARED])
    stages = ["initial"]
    if steps:
        np.save(folder / "steps.npy", text[_COMPARED:].reshape(steps, -1, length + 1))
        trained = str(folder / "trained.bin")
        workers["fedgpt2"]("train", path=str(folder / "steps.npy"), lr=_STEP_LR, to=trained)
        workers["fedgpt2"]("release")
        stages.append("trained")
    names = [name for name in workers if not name.startswith("limit.")]
    found: dict[str, dict[str, float]] = {name: {} for name in names if name != _REFERENCE}
    for stage in stages:
        for name in names:
            workers[name]("load", path=str(folder / f"{stage}.bin"))
            workers[name]("gradient", path=str(folder / "text.npy"))
            workers[name]("save", path=str(folder / f"{name}.bin"))
            workers[name]("release")
        for name, cosines in found.items():
            whole, worst = _cosines(shape, folder / f"{name}.bin", folder / f"{_REFERENCE}.bin")
            cosines |= {f"cosine_{stage}": whole, f"cosine_{stage}_worst": worst}
    return found


def _text(length: int, count: int) -> np.ndarray:
    """Return `count` windows of the sample text, [count, length + 1]; if the text has fewer, they repeat."""
    corpus = open_corpus(Data(source="sample"), length, seed=0)
    windows: list[np.ndarray] = []
    turn = 0
    while len(windows) < count:
        windows.extend(corpus.batch(corpus.assign(turn, 0, count - len(windows))).tokens)
        turn += 1
    return np.stack(windows)


def _cosines(shape: ModelShape, path: Path, reference: Path) -> tuple[float, float]:
    """Compute the cosine of two gradients in float64: over all values, and for the tensor that agrees least."""
    ends = np.cumsum([math.prod(dimensions) for dimensions in shape.schema().values()])[:-1]
    ours, theirs = (np.split(np.memmap(file, np.float32, "r"), ends) for file in (path, reference))
    products = np.array(
        [
            [np.einsum("i,i", x, y, dtype=np.float64) for x, y in ((a, b), (a, a), (b, b))]
            for a, b in zip(ours, theirs, strict=True)
        ]
    )
    dots, a, b = np.vstack([products.sum(0), products]).T
    whole, *tensors = dots / np.sqrt(a * b)
    return round(float(whole), 7), round(float(min(tensors)), 7)


def _notes(rows: Sequence[Row], precision: str, steps: int) -> list[str]:
    """Return the lines to print below the table: results with their targets, some of them only for CPUs with bf16."""
    by_name, times = {row.name: row for row in rows}, ratios(rows)
    ours, best, limit = by_name["fedgpt2"], f"transformers.sdpa.{precision}", f"limit.{precision}"
    has_bf16 = precision == "bf16"
    lines = [f"--gradient.precision auto takes {precision}, the faster one on this CPU"]
    for peer, target in ((_REFERENCE, 3.0 if has_bf16 else None), (best, 1.3), (f"{best}.malloc", 1.0)):
        note = f" (target {target})" if target else ""
        lines.append(f"{1 / times[f'fedgpt2/{peer}']:.2f}x as fast as {peer}{note}")
    bare = 1 / times[f"{limit}/{_REFERENCE}"]
    lines.append(f"the bare matmuls, {limit}, would be {bare:.2f}x as fast as {_REFERENCE}")
    share = ours.peak_mb / by_name[_REFERENCE].peak_mb
    lines.append(f"{share:.2f} of the memory of {_REFERENCE}{' (target 0.50)' if has_bf16 else ''}")
    stages = {"initial": "at initialisation", "trained": f"after {steps} steps of {_STEP_TOKENS} tokens"}
    for stage, when in stages.items() if steps else [*stages.items()][:1]:
        lines.append(f"cosine {ours.extra[f'cosine_{stage}']} to {_REFERENCE} {when} (target 0.999)")
    return lines
