"""An emulated GPU that computes nothing, so that whole programs run with large models in little time.

Its tensors have only shapes. Two things are added to `second_device`, so that the programs behave as with real numbers.
Every copy carries the first value of its source, and all other values are zeros. And small results that the host reads,
such as norms and inner products, are made up: a codec finds no fault, and sparse entries are evenly spread.
"""

from collections import Counter
from collections.abc import Hashable
from importlib import import_module
from typing import Any
from unittest import mock

import numpy as np
import torch
from torch import Tensor

from fedgpt2.protocol.round_record import Check
from fedgpt2.validator.audit import trace_statistics, traces
from tests.gpu import second_device

_TRACE = 5.0  # of honest work, in standard deviations
_RESULT = 1 << 18  # a copy to the host with no more values is a result, not a part of the weights or of a gradient

_firsts: dict[tuple[int, int], float] = {}  # (storage, offset) -> the value there, if it is not 0
_results: dict[Hashable, Any] = {}  # operation and arguments -> description of its result


def take_counts(name: str) -> Counter[str]:
    """Return what was counted under a label since the last call."""
    with second_device._lock:
        second_device.sizes.pop(name, None)
        return Counter(second_device.counts.pop(name, {}))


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


def _place(tensor: Any) -> tuple[int, int]:
    return tensor.inner.untyped_storage()._cdata, tensor.inner.storage_offset()


def install() -> None:
    """Give this process emulated CUDA devices; it cannot be undone."""
    second_device.install(memory=40 << 30, numbers=False)
    copy, dispatch, pin = second_device._copy, second_device._dispatch, second_device._pin

    def carrying(target: Tensor, source: Tensor, non_blocking: bool = False) -> Tensor:
        copy(target, source, non_blocking)
        if target.device.type == "cpu" and (target.ndim == 3 or target.numel() <= _RESULT):
            target.copy_(torch.eye(*target.shape[1:]) if target.ndim == 3 else torch.tensor(target.is_floating_point()))
        elif target.ndim == source.ndim == 1 and target.numel() and target.is_floating_point():
            set_first_value(target, first_value(source))
        return target

    def converting(operation: Any, args: Any, kwargs: Any) -> Any:
        result = dispatch(operation if operation.is_view else _Remembered(operation), args, kwargs)
        if operation.overloadpacket.__name__ in ("_to_copy", "clone") and result.ndim == 1 and len(result) >= _RESULT:
            set_first_value(result, first_value(args[0]))
        return result

    second_device._copy, second_device._dispatch = carrying, converting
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

    def evenly(self: Any, edges: list[int]) -> list[int]:
        count(self, edges)
        return [edge * len(self.values) // len(self) for edge in edges]

    sparse.entries_before = evenly


def pass_audits() -> None:
    """Replace what audits have computed by the results of honest work; idle miners are audited less often."""
    read = trace_statistics.read_trace
    rng = np.random.default_rng(0)

    def honest(*args: Any, assigned: Any, held_out: Any) -> object:
        return read(*args, assigned=rng.normal(_TRACE, size=len(assigned)), held_out=rng.normal(size=len(held_out)))

    traces.read_trace = trace_statistics.read_trace = honest
    passed = {"cosine": 1.0, "coverage": 1.0, "alignment": 1.0}
    mock.patch("fedgpt2.validator.audit.work_logs.Check", lambda **found: Check(**found | passed)).start()


class _Remembered:
    """An operation that finds the shape of its result only once; torch takes up to a millisecond for that."""

    def __init__(self, operation: Any) -> None:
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


def _made(described: Any, given: tuple[object, ...]) -> object:
    if isinstance(described, tuple):
        return torch.empty_strided(*described[:2], dtype=described[2], device="meta")
    if isinstance(described, list):
        return tuple(_made(each, given) for each in described)
    return None if described is None else given[described]
