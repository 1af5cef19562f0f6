"""Tables with a schema, as pyarrow reads them from parquet and Arrow files."""

import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

import numpy as np
from numpy.typing import NDArray

from fedgpt2.data.formats.base import Document, Format, OpenFile
from fedgpt2.data.formats.class_names import ClassNames
from fedgpt2.data.formats.columns import (
    SAMPLE_ROWS,
    USUAL_NAMES,
    check_one_reading,
    choose_column,
    find_layout,
    may_have_answers,
)
from fedgpt2.data.formats.messages import Columns
from fedgpt2.data.formats.records import conversations_of
from fedgpt2.errors import UnreadableTextError


def table_documents(
    file: OpenFile,
    schema: Any,  # noqa: ANN401  (pyarrow has no types)
    beginning: Callable[[Sequence[str]], Iterable[Any]],
    batches: Callable[[Sequence[str]], Iterable[Any]],
) -> Iterator[Sequence[Document]]:
    """Yield the documents of a table. `beginning` and `batches` read the first rows, and all, of the named columns.

    Raises UnreadableTextError, and pyarrow's errors.
    """
    import pyarrow  # imported here, since that takes 0.5 s

    classes = ClassNames.of(schema.metadata)

    def sample(names: Sequence[str]) -> Columns:
        columns = sample_of(file, beginning(names))
        return {name: [classes.named(name, value) for value in values] for name, values in columns.items()}

    kinds = {field.name: str(field.type) for field in schema}
    strings = [name for name, kind in kinds.items() if "string" in kind and not _is_nested(kind)]
    wanted = [file.config.column] if file.config.column else USUAL_NAMES  # of two with usual names, `content`
    named = [name for name in wanted if name in strings or kinds.get(name, "").endswith("binary")][:1]
    if not file.config.column and may_have_answers(kinds):
        named = []
    first = sample(strings + [name for name in kinds if name.endswith("_id")] if named else list(kinds))
    layout = None if named and file.config.column else find_layout(file, first)
    if layout and named:  # single messages, whose calls and weights the sample has left out
        file.layouts.clear()
        layout = find_layout(file, sample(list(kinds)))
    if layout:
        rows = (_with_doubles(batch).to_pylist() for batch in _counted(file, kinds, layout.columns, batches))
        yield from conversations_of(file, layout, map(_without_nulls, map(classes.in_rows, rows)))
        return
    shown = {name if name in strings else f"{name} ({kinds[name]})": values for name, values in first.items()}
    if not file.config.column:
        check_one_reading(file, first)
    column = choose_column(file, {named[0]: []} if named else shown, binary=True)
    for batch in _counted(file, kinds, [column], batches):
        texts = [text or "" for text in batch.column(0).cast(pyarrow.large_string()).to_pylist()]
        if file.rules.rows_apart:
            yield [*map(file.with_records, texts, _with_doubles(batch).to_pylist())]
        else:
            yield texts


def first_line(error: Exception) -> str:
    """Return the beginning of an error's message."""
    return (str(error).splitlines() or [type(error).__name__])[0][:200]


def _with_doubles(batch: Any) -> Any:  # noqa: ANN401
    """Widen columns of 32-bit floats by their digits, or 0.1 would become 0.10000000149011612."""
    for place, field in enumerate(batch.schema):
        if str(field.type) == "float":
            batch = batch.set_column(place, field.name, batch.column(place).cast("string").cast("float64"))
    return batch


def _without_nulls(value: Any) -> Any:  # noqa: ANN401
    """Remove the nulls with which Arrow gives each object of a column the keys of all others, such as arguments."""
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [_without_nulls(each) for each in value] if isinstance(value, list) else value


def _is_nested(kind: str) -> bool:
    return kind.startswith(("list", "large_list", "fixed_size_list", "struct", "map"))


def _counted(
    file: OpenFile, kinds: Mapping[str, str], read: Sequence[str], batches: Callable[[Sequence[str]], Iterable[Any]]
) -> Iterator[Any]:
    """Yield the batches of the columns `read`, and count the rows of the others as left out.

    For a protected site, the others follow, but for those with pictures and other files.
    """
    others = [name for name in kinds if name not in read]
    further = [name for name in others if file.rules.rows_apart and "binary" not in kinds[name]]
    for batch in small_parts(file, batches([*read, *further])):
        file.unread.update(dict.fromkeys(others, batch.num_rows))
        yield batch


# --- Divide pyarrow's batches by the size of their values in Python, which a dictionary or a view may hide.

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


def sample_of(file: OpenFile, batches: Iterable[Any]) -> Columns:
    """Return the first rows of the record batches: `SAMPLE_ROWS`, or fewer very large ones."""
    columns: dict[str, list[object]] = {}
    rows = 0
    size = 0.0
    for part in small_parts(file, batches):
        wanted = part.slice(0, SAMPLE_ROWS - rows)
        for name, values in wanted.to_pydict().items():
            columns.setdefault(name, []).extend(values)
        rows += wanted.num_rows
        size += _row_sizes(wanted).sum()
        if rows >= SAMPLE_ROWS or size >= _SAMPLE_BYTES:
            break
    return columns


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


# --- Parquet, with row groups of any size; only the columns with the documents are read whole.

SUFFIXES = (".parquet", ".parq", ".pq")
_BATCH_ROWS = 256
_BATCH_BYTES = 16 << 20
_PIECE_ROWS = 4  # that are decoded at a time
_BUFFER_BYTES = 1 << 20  # without a buffer, pyarrow reads the column of a row group at once


def _recognises(file: OpenFile) -> bool:
    return file.suffix in SUFFIXES or file.head.startswith((b"PAR1\x15", b"PAR1\x19"))


def _read(file: OpenFile) -> Iterator[Sequence[Document]]:
    import pyarrow  # imported here, since that takes 0.5 s
    import pyarrow.parquet as pq

    with ExitStack() as stack:
        content = file.raw
        if file.compression:  # parquet is read from its end
            content = stack.enter_context(tempfile.TemporaryFile())
            content.writelines(file.blocks())
        try:
            table = pq.ParquetFile(
                content, buffer_size=_BUFFER_BYTES, pre_buffer=False, page_checksum_verification=True
            )
            if table.metadata.num_rows:
                beginning = partial(_batches, table, SAMPLE_ROWS)
                yield from table_documents(file, table.schema_arrow, beginning, partial(_batches, table, _BATCH_ROWS))
        except MemoryError:  # pyarrow's own is also an ArrowException
            raise
        except (pyarrow.ArrowException, OSError, ValueError, LookupError) as error:
            raise UnreadableTextError(f"{file.name}: not a parquet file, or damaged ({first_line(error)})") from error


def _batches(table: Any, rows: int, names: Sequence[str]) -> Iterator[Any]:  # noqa: ANN401
    """Yield batches of the named columns, each of so many rows, or fewer large ones. Raises pyarrow's errors."""
    import pyarrow

    # The footer counts a text that many rows share only once, so the size of rows shows only when they are decoded.
    # A column with the type dictionary keeps sharing its texts, but its pieces cannot always be joined.
    shares = ["dictionary<" in str(field.type) for field in table.schema_arrow if field.name in names]
    step = rows if all(shares) else _PIECE_ROWS
    pieces: list[Any] = []
    size = 0
    for piece in table.iter_batches(step, columns=names, use_threads=False):
        pieces.append(piece)
        size += piece.get_total_buffer_size()
        if any(shares) or len(pieces) * step >= rows or size >= _BATCH_BYTES:
            yield piece if len(pieces) == 1 else pyarrow.concat_batches(pieces)
            pieces = []
            size = 0
    if pieces:
        yield pyarrow.concat_batches(pieces)


FORMAT = Format("parquet", _recognises, _read, binary=True)
