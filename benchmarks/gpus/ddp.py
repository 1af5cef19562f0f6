"""Calculate what PyTorch's DDP and `fedgpt2 train` would take for the run that `busy.py` projects."""

from collections.abc import Mapping, Sequence
from typing import Any

from benchmarks.gpus.busy_report import A100, BARE_STEP

__all__ = ["ddp_hours", "train_hours"]

_GRADIENT_BYTES = 4 * 124_439_808  # of GPT-2 small in fp32
_BUS = 24e9  # bytes a second over PCIe 4, as for our own copies


def ddp_hours(stages: Sequence[Mapping[str, float]], gpus: int) -> float:
    """Return the hours of so many A100s for the bare loop's steps. `stages`: as in the result of `busy.py`.

    Each step divides its batch evenly, and ends with a ring all-reduce that does not overlap the backward pass.
    """
    return _hours(stages, gpus, exchange=2 * (gpus - 1) / gpus * _GRADIENT_BYTES / _BUS)


def train_hours(run: Mapping[str, Any]) -> float:
    """Return the hours of `train` on the GPUs of a result of `busy.py`.

    Each step broadcasts the weights and reduces the gradient. Evaluations and checkpoints take as long as in that run.
    """
    stages = run["stages"]
    chores = run["cpu"]["hours"] - sum(stage["rounds"] * stage["cpu"] for stage in stages) / 3600
    return _hours(stages, run["gpus"], exchange=2 * _GRADIENT_BYTES / _BUS) + chores


def _hours(stages: Sequence[Mapping[str, float]], gpus: int, exchange: float) -> float:
    seconds = 0.0
    start = 0.0
    for stage in stages:
        tokens = stage["until"] - start
        steps = tokens / stage["scheduled"]
        seconds += tokens / (gpus * A100) + steps * (BARE_STEP + exchange)
        start = stage["until"]
    return seconds / 3600
