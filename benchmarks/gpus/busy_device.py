"""A GPU that computes nothing, for `busy.py`: it counts its work, and the time that counting takes.

It is the emulator of the tests, with tensors that have only shapes. Two things are added, so that the programs behave
as with real numbers. Every copy carries the first value of its source, so that the weights have a new digest in each
round and no two gradients are equal; all other values are zeros. And small results that the host reads, such as norms
and inner products, are made up: a codec finds no fault, and the entries of a sparse gradient are evenly spread.
"""

import threading
import time
from collections import Counter
from collections.abc import Callable, Hashable, Mapping
from importlib import import_module
from typing import Any

import torch
from tests.gpu import second_device
from torch import Tensor

__all__ = [
    "counted_once",
    "first_value",
    "install",
    "kernel_seconds",
    "label",
    "seconds_on_a100",
    "set_first_value",
    "take_counts",
]

label = second_device.label

# An A100 40 GB: 85 % of its 1,555 GB/s, 60 % of its 312 TFLOP/s in bf16, 80 % of its 19.5 in fp32; PCIe 4.0
_PER_SECOND = {
    "kernel_bytes": 1320e9,
    "flop_bfloat16": 187e12,
    "flop_float16": 187e12,
    "flop_float32": 15.6e12,
    "kernels": 200e3,  # launches
    "syncs": 50e3,
    "h2d_bytes": 24e9,
    "d2h_bytes": 24e9,
    "pageable_bytes": 12e9,  # in addition, so 8 GB/s without pinned memory
}
_RESULT = 1 << 18  # a copy to the host with no more values is a result, not a part of the weights or of a gradient

_firsts: dict[tuple[int, int], float] = {}  # (storage, offset) -> the value there, if it is not 0
_results: dict[Hashable, Any] = {}  # operation and arguments -> description of its result
_inside = threading.local()


def seconds_on_a100(counts: Mapping[str, float]) -> float:
    """Return the time of the counted work if nothing overlaps: not copies, arithmetic, memory traffic or launches."""
    return sum(counts.get(name, 0.0) / rate for name, rate in _PER_SECOND.items())


def kernel_seconds(counts: Mapping[str, float]) -> float:
    """Return the part of `seconds_on_a100` that is not for copies, which have engines of their own."""
    return seconds_on_a100({**counts, "h2d_bytes": 0, "d2h_bytes": 0, "pageable_bytes": 0})


def take_counts(name: str) -> Counter[str]:
    """Return what was counted under a label since the last call; "overhead": the emulator's own time in seconds."""
    with second_device._lock:
        second_device.sizes.pop(name, None)
        return Counter(second_device.counts.pop(name, {}))


def counted_once(function: Callable[..., Any], key: Callable[..., Hashable]) -> Callable[..., Any]:
    """Return `function`, which runs only twice for each `key` of its arguments; then its result and counts repeat.

    The emulator takes a second for a pass or an optimizer step of `small`. The first call also allocates memory.
    """
    calls: Counter[Hashable] = Counter()
    known: dict[Hashable, tuple[object, Counter[str]]] = {}

    def call(*args: object, **kwargs: object) -> object:
        same, counts = key(*args, **kwargs), second_device.counts
        calls[same] += 1
        if calls[same] > 2 and same in known:
            result, work = known[same]
            second_device._count(**work)
            return result
        before = Counter(counts[second_device._label()])
        result = function(*args, **kwargs)
        work = Counter(counts[second_device._label()]) - before
        del work["overhead"]
        known[same] = result, work
        return result

    return call


def first_value(tensor: Tensor) -> float:
    """Return the first value of a vector, on the host or on the device."""
    return float(tensor[0]) if tensor.device.type == "cpu" else _firsts.get(_place(tensor), 0.0)


def set_first_value(tensor: Tensor, value: float) -> None:
    """Set the first value of a vector, on the host or on the device."""
    if tensor.device.type == "cpu":
        tensor[0] = value
    elif value:
        _firsts[_place(tensor)] = value
    else:
        _firsts.pop(_place(tensor), None)


def _place(tensor: Any) -> tuple[int, int]:  # noqa: ANN401
    return tensor.inner.untyped_storage()._cdata, tensor.inner.storage_offset()


def install(clock: Callable[[], float] = time.perf_counter) -> None:
    """Give this process emulated CUDA devices; it cannot be undone. `clock` measures the emulator's own time."""
    second_device.install(memory=40 << 30, numbers=False)
    copy, dispatch, pin = second_device._copy, second_device._dispatch, second_device._pin

    def carrying(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
        copy(target, source, non_blocking)
        if target.device.type == "cpu" and (target.ndim == 3 or target.numel() <= _RESULT):
            target.copy_(torch.eye(*target.shape[1:]) if target.ndim == 3 else torch.tensor(target.is_floating_point()))
        elif target.ndim == source.ndim == 1 and target.numel() and target.is_floating_point():
            set_first_value(target, first_value(source))
        return target

    def converting(operation: Any, args: Any, kwargs: Any) -> Any:  # noqa: ANN401
        result = dispatch(operation if operation.is_view else _Remembered(operation), args, kwargs)
        if operation.overloadpacket.__name__ in ("_to_copy", "clone") and result.ndim == 1 and len(result) >= _RESULT:
            set_first_value(result, first_value(args[0]))
        return result

    second_device._copy, second_device._dispatch = _timed(carrying, clock), _timed(converting, clock)
    entry = second_device.OnDevice.__torch_dispatch__.__func__  # its checks take as long as the rest
    second_device.OnDevice.__torch_dispatch__ = classmethod(_timed(entry, clock))
    for name in second_device._FACTORIES:
        setattr(torch, name, _timed(getattr(torch, name), clock, only="device"))
    second_device._pin = lambda tensor: pin(tensor.zero_())
    _spread_entries()
    _allow_16_bits()


def _allow_16_bits() -> None:
    """Make up that a model's gradient is exact enough in any precision."""
    module = import_module("fedgpt2.model.precision_check")
    module._compare = lambda _model, _tokens, precision, _least: module.Finding(precision, precision)


def _spread_entries() -> None:
    """Make up where the entries of sparse gradients are."""
    sparse = import_module("fedgpt2.validator.aggregation.sparse").Sparse
    count = sparse.entries_before

    def evenly(self: Any, edges: list[int]) -> list[int]:  # noqa: ANN401
        count(self, edges)
        return [edge * len(self.values) // len(self) for edge in edges]

    sparse.entries_before = evenly


def _timed(function: Callable[..., Any], clock: Callable[[], float], only: str = "") -> Callable[..., Any]:
    """Count the time of calls as the emulator's; `only`: of those in which this argument names the emulated GPU."""

    def timed(*args: object, **kwargs: object) -> object:
        if getattr(_inside, "emulator", False) or (only and second_device._device_index(kwargs.get(only)) is None):
            return function(*args, **kwargs)
        _inside.emulator, began = True, clock()
        try:
            return function(*args, **kwargs)
        finally:
            _inside.emulator = False
            with second_device._lock:
                counts = second_device.counts[second_device._label()]
                counts["overhead"] += clock() - began

    return timed


class _Remembered:
    """An operation that finds the shape of its result only once; torch takes up to a millisecond for that."""

    def __init__(self, operation: Any) -> None:  # noqa: ANN401
        self._operation = operation
        self.overloadpacket, self.is_view, self._schema = operation.overloadpacket, False, operation._schema

    def __call__(self, *args: object, **kwargs: object) -> object:
        given = (*args, *kwargs.values())
        key = (self._operation, _key(given), tuple(kwargs))
        if key in _results:
            return _made(_results[key], given)
        result = self._operation(*args, **kwargs)
        _results[key] = _described(result, given)
        return result


def _key(value: object) -> Hashable:
    if isinstance(value, Tensor):
        return value.shape, value.stride(), value.dtype
    if isinstance(value, list | tuple):
        return tuple(map(_key, value))
    return float if isinstance(value, float) else value


def _described(result: object, given: tuple[object, ...]) -> object:
    """Describe a result: the index of an argument, the layout of a new tensor, a list of these, or None."""
    if isinstance(result, Tensor):
        return next((i for i, each in enumerate(given) if each is result), _key(result))
    return [_described(each, given) for each in result] if isinstance(result, list | tuple) else None


def _made(described: Any, given: tuple[object, ...]) -> object:  # noqa: ANN401
    if isinstance(described, tuple):
        return torch.empty_strided(*described[:2], dtype=described[2], device="meta")
    if isinstance(described, list):
        return tuple(_made(each, given) for each in described)
    return None if described is None else given[described]
