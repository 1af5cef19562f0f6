"""Calculate what PyTorch's DistributedDataParallel would take for the run that `busy.py` projects."""

from collections.abc import Mapping, Sequence

from benchmarks.gpus.busy_report import A100, BARE_STEP

__all__ = ["ddp_hours"]

_GRADIENT_BYTES = 4 * 124_439_808  # of GPT-2 small in fp32
_BUS = 24e9  # bytes a second over PCIe 4, as for our own copies


def ddp_hours(stages: Sequence[Mapping[str, float]], gpus: int) -> float:
    """Return the hours of so many A100s for the bare loop's steps. `stages`: as in the result of `busy.py`.

    Each step divides its batch evenly, and ends with a ring all-reduce that does not overlap the backward pass.
    """
    all_reduce = 2 * (gpus - 1) / gpus * _GRADIENT_BYTES / _BUS
    seconds = 0.0
    start = 0.0
    for stage in stages:
        tokens = stage["until"] - start
        steps = tokens / stage["scheduled"]
        seconds += tokens / (gpus * A100) + steps * (BARE_STEP + all_reduce)
        start = stage["until"]
    return seconds / 3600
