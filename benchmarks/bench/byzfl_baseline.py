"""Load the aggregation rules of byzfl without the packages that byzfl requires.

`pip install byzfl` installs torchvision, another torch and more (6 GB). The rules need only torch if their input is a
tensor, so `pip install --no-deps byzfl` is enough.
"""

import importlib
import importlib.util
import sys
from collections.abc import Callable, Mapping
from types import ModuleType
from typing import Any

from torch import Tensor

from fedgpt2.errors import SetupError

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
