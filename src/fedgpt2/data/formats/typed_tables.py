"""Tables with a schema, as pyarrow reads them from parquet and Arrow files."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, repeat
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
from fedgpt2.data.formats.other_columns import is_bulk
from fedgpt2.data.formats.record_values import Columns, Record
from fedgpt2.data.formats.records import conversations_of
from fedgpt2.data.formats.split_column import may_name_sides

_Batches = Callable[[Sequence[str]], Iterable[Any]]  # names of columns -> pyarrow's batches of them


def table_documents(
    file: OpenFile,
    schema: Any,  # noqa: ANN401  (pyarrow has no types)
    beginning: _Batches,
    batches: _Batches,
) -> Iterator[Sequence[Document]]:
    """Yield the documents of a table. `beginning` and `batches` read the first rows, and all, of the named columns.

    Raises UnreadableTextError, and pyarrow's errors.
    """
    table = _Table(file, schema, beginning, batches)
    kinds = table.kinds
    strings = [name for name, kind in kinds.items() if "string" in kind and not _is_nested(kind)]
    wanted = [file.config.column] if file.config.column else USUAL_NAMES  # of two with usual names, `content`
    named = [name for name in wanted if name in strings or kinds.get(name, "").endswith("binary")][:1]
    if not file.config.column and may_have_answers(kinds):
        named = []
    first = table.sample(strings + [name for name in kinds if name.endswith("_id")] if named else list(kinds))
    layout = None if named and file.config.column else find_layout(file, first)
    if layout and named:  # single messages, whose calls and weights the sample has left out
        file.layouts.clear()
        layout = find_layout(file, table.sample(list(kinds)))
    if layout:
        yield from conversations_of(file, layout, table.records(layout.columns))
        return
    shown = {name if name in strings else f"{name} ({kinds[name]})": values for name, values in first.items()}
    if not file.config.column:
        check_one_reading(file, first)
    yield from table.texts(choose_column(file, {named[0]: []} if named else shown, binary=True))


class _Table:
    """Decodes the columns of a table. The methods raise as `table_documents` does."""

    def __init__(self, file: OpenFile, schema: Any, beginning: _Batches, batches: _Batches) -> None:  # noqa: ANN401
        self.kinds = {field.name: str(field.type) for field in schema}
        self._file = file
        self._classes = ClassNames.of(schema.metadata)
        self._beginning = beginning
        self._batches = batches

    def sample(self, names: Sequence[str]) -> Columns:
        """Return the first values of some columns."""
        columns = sample_of(self._file, self._beginning(names))
        return {name: [self._classes.named(name, value) for value in values] for name, values in columns.items()}

    def records(self, read: Sequence[str]) -> Iterator[Sequence[Record]]:
        """Yield the rows in batches, with the columns to `read` and the others."""
        for batch in self._counted(read):
            yield _without_nulls(self._classes.in_rows(_with_doubles(batch).to_pylist()))

    def texts(self, column: str) -> Iterator[Sequence[Document]]:
        """Yield the documents of a column in batches."""
        file = self._file
        places = map(file.place, count(1))
        for batch in self._counted([column]):
            texts = [text or "" for text in batch.column(0).cast("large_string").to_pylist()]
            if batch.num_columns == 1 and not file.rules.rows_apart:
                yield texts
                continue
            rows = _with_doubles(batch if file.rules.rows_apart else batch.drop_columns([column])).to_pylist()
            yield [*map(file.with_records, texts, places, repeat([column]), map(self._with_sides, rows))]

    def _with_sides(self, row: Record) -> Record:
        """Name only the classes that may be sides: a protected site knows the record of a text by its stored values."""
        return {name: self._classes.named(name, each) if may_name_sides(name) else each for name, each in row.items()}

    def _counted(self, read: Sequence[str]) -> Iterator[Any]:
        """Yield batches of the columns `read` and then of the wanted others, whose rows are counted as left out."""
        others = [name for name in self.kinds if name not in read]
        for batch in small_parts(self._file, self._batches([*read, *filter(self._is_wanted, others)])):
            self._file.unread.update(dict.fromkeys(others, batch.num_rows))
            yield batch

    def _is_wanted(self, name: str) -> bool:
        """Whether a column that is not read is decoded all the same, since it has no pictures or other bulk."""
        kind, file = self.kinds[name], self._file
        if "binary" not in kind:
            return file.rules.rows_apart or "list" not in kind or not any(map(is_bulk, self.sample([name])[name]))
        if name.strip().casefold() == file.config.person_column.strip().casefold():
            return True
        values = () if _is_nested(kind) else self.sample([name]).get(name, ())
        return any(values) and not any(map(is_bulk, values))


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
