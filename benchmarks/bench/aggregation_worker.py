"""A process that runs the aggregation rules of one library for `bench aggregation`.

    python -m benchmarks.bench.aggregation_worker fedgpt2|byzfl FOLDER N D

The contributions are the first D values of each of N fp32 files. Our rules read the memory-mapped files;
those of byzfl need one matrix in memory. The time to compute norms and to allocate the result is not measured.
"""

import importlib
import importlib.util
import sys
import time
from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from types import ModuleType
from typing import Any

import numpy as np
import torch
from torch import Tensor

from benchmarks.bench.worker import forget_peak, memory, release, serve
from fedgpt2.errors import SetupError
from fedgpt2.model.device.selection import prepare, set_threads
from fedgpt2.validator.aggregation.base import byzantine
from fedgpt2.validator.aggregation.gram import norm
from fedgpt2.validator.aggregation.registry import RULES

Candidate = Callable[[], object]


def fedgpt2_candidates(rows: list[Tensor]) -> Mapping[str, Candidate]:
    """Return the functions to time, by name: our rules, and `read`, which only sums all values."""
    norms = [norm(row) for row in rows]
    out = torch.zeros_like(rows[0])
    f = byzantine(len(rows), 0)
    candidates: dict[str, Candidate] = {"read": lambda: [float(row.sum()) for row in rows]}
    for name in RULES.names:
        candidates[name] = partial(RULES[name], rows, norms, f, out)
    return candidates


def peers(rows: list[Tensor]) -> Mapping[str, Candidate]:
    """Return the rules of the library byzfl as functions to time, by name. All use one matrix, and may overwrite it."""
    matrix = torch.stack(rows)
    rules = byzfl_rules(byzantine(len(rows), 0), clip=float(np.median([norm(row) for row in rows])))
    return {name: partial(rule, matrix) for name, rule in rules.items()}


def main(library: str, folder: str, n: str, d: str) -> None:
    """Run the commands that arrive on standard input, such as timing one rule, until the input ends."""
    if library == "byzfl":
        set_threads(0)
    else:
        prepare("cpu")
    release()
    base = memory()["resident_mb"]
    mapped = [np.memmap(Path(folder) / f"{i}.bin", np.float32, "c", shape=(int(d),)) for i in range(int(n))]
    rows = [torch.from_numpy(array) for array in mapped]
    candidates = peers(rows) if library == "byzfl" else fedgpt2_candidates(rows)

    def run(name: str) -> dict[str, float]:
        release()
        forget_peak()
        start = time.perf_counter()
        candidates[name]()
        return {"seconds": time.perf_counter() - start, "peak_mb": memory()["peak_mb"], "base_mb": base}

    serve({"run": run})


# --- Load the aggregation rules of byzfl without the packages that byzfl requires.
# `pip install byzfl` installs torchvision, another torch and more (6 GB). The rules need only torch if their input is a
# tensor, so `pip install --no-deps byzfl` is enough.

VERSION = "0.0.11"

Rule = Callable[[Tensor], Tensor]


def installed() -> bool:
    """Whether byzfl is installed."""
    return importlib.util.find_spec("byzfl") is not None


def byzfl_rules(f: int, clip: float, smoothing: float = 0.1, iterations: int = 3) -> Mapping[str, Rule]:
    """Return the rules of byzfl, with our names as keys. Each maps rows [n, d] to [d], and may overwrite its input.

    `f`: number of hostile rows; `clip`: norm to which `default` clips; `smoothing` and `iterations`: parameters of
    the geometric median, with the defaults of byzfl. Raises SetupError if byzfl is not installed.
    """
    byzfl = _load()
    nnm, median = byzfl.NNM(f), byzfl.GeometricMedian(smoothing, iterations)
    return {
        "mean": byzfl.Average(),
        "median": byzfl.Median(),
        "trimmed_mean": byzfl.TrMean(f),
        "krum": byzfl.Krum(f),
        "multi_krum": byzfl.MultiKrum(f),
        "geometric_median": median,
        "nnm_geometric_median": lambda rows: median(nnm(rows)),
        "nnm_trimmed_mean": lambda rows: byzfl.TrMean(f)(nnm(rows)),
        "nnm_median": lambda rows: byzfl.Median()(nnm(rows)),
        "arc_nnm_trimmed_mean": lambda rows: byzfl.TrMean(f)(nnm(byzfl.ARC(f)(rows))),
        "default": lambda rows: median(nnm(byzfl.Clipping(clip)(rows))),
    }


def _load() -> Any:  # noqa: ANN401  (an untyped package)
    """Import `byzfl.aggregators` without the package's own __init__, which imports everything."""
    spec = importlib.util.find_spec("byzfl")
    if spec is None or spec.submodule_search_locations is None:
        raise SetupError(f"byzfl is not installed: python -m pip install --no-deps byzfl=={VERSION}")
    if "byzfl" not in sys.modules:
        package = ModuleType("byzfl")
        package.__spec__, package.__path__ = spec, list(spec.submodule_search_locations)
        sys.modules["byzfl"] = package
    if "scipy" not in sys.modules and importlib.util.find_spec("scipy") is None:
        _stand_in_for_scipy()
    return importlib.import_module("byzfl.aggregators")


def _stand_in_for_scipy() -> None:
    """Register an empty scipy.spatial.distance; byzfl imports it, but uses it only for numpy arrays."""
    scipy, spatial, distance = (ModuleType(name) for name in ("scipy", "scipy.spatial", "scipy.spatial.distance"))
    vars(spatial)["distance"] = distance
    vars(scipy)["spatial"] = spatial
    sys.modules.update({module.__name__: module for module in (scipy, spatial, distance)})


if __name__ == "__main__":
    main(*sys.argv[1:])
