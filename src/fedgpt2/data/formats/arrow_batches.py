"""Divide pyarrow's batches by the size of their values in Python, which a dictionary or a view may hide."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedgpt2.data.formats.columns import (
    SAMPLE_ROWS,
)
from fedgpt2.data.formats.open_file import OpenFile
from fedgpt2.data.formats.record_values import Columns
from fedgpt2.errors import UnreadableTextError

_MAX_ROW = 512 << 20  # bytes; a row cannot be read in parts
_PART_BYTES = 16 << 20
_SAMPLE_BYTES = 128 << 20
_VALUE_BYTES = 8  # of a value beside its text, at least
_VIEW_WORDS = 4  # 32-bit words of a view of a string; the first is its length

Sizes = NDArray[np.float64]  # nested repetitions could overflow an integer


def small_parts(file: OpenFile, batches: Iterable[Any]) -> Iterator[Any]:
    """Yield the record batches in parts of at most 16 MiB or one row. Raises UnreadableTextError for a huge row."""
    for batch in batches:
        sizes = _row_sizes(batch)
        _check_row(file, sizes.max(initial=0))
        ends = np.cumsum(sizes)
        start = 0
        while start < batch.num_rows:
            full = ends[start] - sizes[start] + _PART_BYTES
            stop = max(start + 1, int(np.searchsorted(ends, full, "right")))
            yield batch.slice(start, stop - start)
            start = stop


def sample_of(file: OpenFile, batches: Iterable[Any], values_of: Callable[[str, Any], list[object]]) -> Columns:
    """Return the first rows of the record batches: `SAMPLE_ROWS`, or fewer very large ones.

    `values_of` decodes an array of a named column.
    """
    columns: dict[str, list[object]] = {}
    rows = 0
    size = 0.0
    for part in small_parts(file, batches):
        wanted = part.slice(0, SAMPLE_ROWS - rows)
        for name, array in dict(zip(wanted.schema.names, wanted.columns, strict=True)).items():
            columns.setdefault(name, []).extend(values_of(name, array))
        rows += wanted.num_rows
        size += _row_sizes(wanted).sum()
        if rows >= SAMPLE_ROWS or size >= _SAMPLE_BYTES:
            break
    return columns


def long_row(batch: Any, most: int) -> int | None:  # noqa: ANN401
    """Return the place of the first row of a batch with more than `most` characters; None if there is none."""
    large = np.flatnonzero(_row_sizes(batch) > most).tolist()
    return next((row for row in large if _characters(batch.slice(row, 1).to_pylist()) > most), None)


def _characters(value: object) -> int:
    if isinstance(value, dict | list | tuple):
        return sum(map(_characters, value.values() if isinstance(value, dict) else value))
    return len(value) if isinstance(value, str | bytes) else 1


def _check_row(file: OpenFile, size: float) -> None:
    if size > _MAX_ROW:
        raise UnreadableTextError(
            f"{file.name}: a row has {size / 2**20:,.0f} MiB or more, the limit is {_MAX_ROW >> 20}; divide it"
        )


def _row_sizes(batch: Any) -> Sizes:  # noqa: ANN401  (pyarrow has no types)
    return sum(map(_sizes, batch.columns), np.zeros(batch.num_rows))


def _sizes(array: Any) -> Sizes:  # noqa: ANN401
    """Return the bytes of each value of an array, with all that it refers to."""
    import pyarrow  # imported here, since that takes 0.5 s
    import pyarrow.compute as pc

    rows = len(array)
    least = np.full(rows, float(_VALUE_BYTES))
    if not rows or array.null_count == rows:
        return least
    if isinstance(array, pyarrow.ExtensionArray):
        return _sizes(array.storage)
    if isinstance(array, pyarrow.DictionaryArray):
        return _sizes(array.dictionary)[_numbers(array.indices)]
    if isinstance(array, pyarrow.RunEndEncodedArray):
        runs = np.searchsorted(_numbers(array.run_ends), array.offset + np.arange(rows), "right")
        return _sizes(array.values)[np.asarray(runs, np.int64)]
    if isinstance(array, pyarrow.StructArray):
        return sum((_sizes(array.field(place)) for place in range(array.type.num_fields)), least)
    if isinstance(array, pyarrow.StringViewArray | pyarrow.BinaryViewArray):
        lengths = np.frombuffer(array.buffers()[1], np.uint32, _VIEW_WORDS * (array.offset + rows))[::_VIEW_WORDS]
        return least + np.where(_numbers(array.is_valid()), lengths[array.offset :], 0).astype(np.float64)
    if array.type in (pyarrow.string(), pyarrow.large_string(), pyarrow.binary(), pyarrow.large_binary()):
        return least + _numbers(pc.binary_length(array))
    if isinstance(array, pyarrow.FixedSizeBinaryArray):
        return least + np.float64(array.type.byte_width)
    return least + _items(array) if hasattr(array, "values") else least


def _items(array: Any) -> Sizes:  # noqa: ANN401
    """Return the bytes of the items of each list or map of an array."""
    if hasattr(array, "sizes"):  # views of lists, which may overlap
        starts = _numbers(array.offsets)
        stops = starts + _numbers(array.sizes)
    elif hasattr(array, "offsets"):
        offsets = _numbers(array.offsets)
        starts = offsets[:-1]
        stops = offsets[1:]
    else:
        starts = (array.offset + np.arange(len(array))) * array.type.list_size
        stops = starts + array.type.list_size
    first = starts.min()
    before = np.append(0.0, np.cumsum(_sizes(array.values[first : stops.max()])))
    sums: Sizes = before[stops - first] - before[starts - first]
    return sums


def _numbers(array: Any) -> NDArray[np.int64]:  # noqa: ANN401
    """Return an array of integers for numpy, with 0 for a null."""
    return np.asarray(np.from_dlpack(array.cast("int64").fill_null(0)), np.int64)
