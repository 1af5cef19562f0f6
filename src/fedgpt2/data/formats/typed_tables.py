"""Tables with a schema, as pyarrow reads them from parquet and Arrow files."""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from fedgpt2.data.formats.arrow_batches import sample_of, small_parts
from fedgpt2.data.formats.class_names import ClassNames
from fedgpt2.data.formats.columns import (
    USUAL_NAMES,
    check_one_reading,
    choose_column,
    find_layout,
    may_have_answers,
)
from fedgpt2.data.formats.open_file import Document, OpenFile
from fedgpt2.data.formats.record_values import Columns
from fedgpt2.data.formats.records import conversations_of

_ID_BYTES = 64  # of the longest hashes; a picture has more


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

    def has_ids(name: str) -> bool:
        if name.strip().casefold() == file.config.person_column.strip().casefold():
            return True
        values = () if _is_nested(kinds[name]) else sample([name]).get(name, ())
        return 0 < max((len(value) for value in values if isinstance(value, bytes)), default=0) <= _ID_BYTES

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
        rows = (_with_doubles(batch).to_pylist() for batch in _counted(file, kinds, layout.columns, batches, has_ids))
        yield from conversations_of(file, layout, map(_without_nulls, map(classes.in_rows, rows)))
        return
    shown = {name if name in strings else f"{name} ({kinds[name]})": values for name, values in first.items()}
    if not file.config.column:
        check_one_reading(file, first)
    column = choose_column(file, {named[0]: []} if named else shown, binary=True)
    for batch in _counted(file, kinds, [column], batches, has_ids):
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
    file: OpenFile,
    kinds: Mapping[str, str],
    read: Sequence[str],
    batches: Callable[[Sequence[str]], Iterable[Any]],
    has_ids: Callable[[str], bool],
) -> Iterator[Any]:
    """Yield the batches of the columns `read`, and count the rows of the others as left out.

    For a protected site, the others follow, but for those with pictures and other files. `has_ids` tells which
    columns of bytes are not such.
    """
    others = [name for name in kinds if name not in read]
    further = [name for name in others if file.rules.rows_apart and ("binary" not in kinds[name] or has_ids(name))]
    for batch in small_parts(file, batches([*read, *further])):
        file.unread.update(dict.fromkeys(others, batch.num_rows))
        yield batch
