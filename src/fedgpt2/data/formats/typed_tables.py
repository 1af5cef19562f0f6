"""Tables with a schema, as pyarrow reads them from parquet and Arrow files."""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import count, repeat
from typing import Any

from fedgpt2.data.formats.arrow_batches import long_row, sample_of, small_parts
from fedgpt2.data.formats.arrow_values import ArrowValues, without_nulls
from fedgpt2.data.formats.column_names import USUAL_NAMES
from fedgpt2.data.formats.columns import (
    check_one_reading,
    choose_column,
    detectable,
    find_layout,
    may_have_answers,
)
from fedgpt2.data.formats.messages import SPEAKERS
from fedgpt2.data.formats.open_file import LONGEST, Document, FileRow, OpenFile, too_long
from fedgpt2.data.formats.other_columns import is_bulk
from fedgpt2.data.formats.record_values import Columns, Record, as_text
from fedgpt2.data.formats.records import conversations_of
from fedgpt2.data.formats.split_column import may_name_sides
from fedgpt2.errors import UnreadableTextError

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
    strings = [*filter(table.has_strings, kinds)]
    wanted = [file.config.column] if file.config.wanted else USUAL_NAMES  # of two with usual names, `content`
    named = [name for name in wanted if name in strings or kinds.get(name, "").endswith("binary")][:1]
    if not file.config.wanted and (may_have_answers(kinds) or (file.rules.rows_apart and file.config.person_column)):
        named = []
    first = table.sample([*dict.fromkeys([*strings, *filter(table.may_tell_roles, kinds)])] if named else list(kinds))
    layout = None if named and file.config.column else find_layout(file, first)
    if layout and named:  # single messages, whose calls and weights the sample has left out
        file.layouts.clear()
        layout = find_layout(file, table.sample(list(kinds)))
    if layout:
        yield from conversations_of(file, layout, table.records(layout.columns))
        return
    first = detectable(file, first)
    shown = {name if name in strings else f"{name} ({kinds[name]})": values for name, values in first.items()}
    if not file.config.column:
        check_one_reading(file, first)
    column = choose_column(file, {named[0]: []} if named else shown, binary=True, sample=first)
    if column not in kinds:
        raise UnreadableTextError(f"{file.name}: no text column, it has {', '.join(shown)[:300]}")
    yield from table.texts(column)


class _Table:
    """Decodes the columns of a table. The methods raise as `table_documents` does."""

    def __init__(self, file: OpenFile, schema: Any, beginning: _Batches, batches: _Batches) -> None:  # noqa: ANN401
        self.kinds = {field.name: str(field.type) for field in schema}
        self._file = file
        self._values = ArrowValues(schema)
        self._beginning = beginning
        self._batches = batches

    def sample(self, names: Sequence[str]) -> Columns:
        """Return the first values of some columns."""
        return sample_of(self._file, self._beginning(names), self._values.of)

    def has_strings(self, name: str) -> bool:
        """Whether a column has strings, by its type or, where that is JSON, by its first values."""
        kind = self.kinds[name]
        if _is_nested(kind) or not ("string" in kind or "json" in kind):
            return False
        return not self._values.changes(name) or all(isinstance(each, str | None) for each in self.sample([name])[name])

    def may_tell_roles(self, name: str) -> bool:
        """Whether a column without strings may make single messages of a table's texts."""
        return name.endswith("_id") or (name.lower() in SPEAKERS and self._values.changes(name))

    def records(self, read: Sequence[str]) -> Iterator[Sequence[Record]]:
        """Yield the rows in batches, with the columns to `read` and the others."""
        before = 0
        for batch in self._counted(read):
            if (row := long_row(batch.select(range(len(read))), LONGEST)) is not None:
                raise too_long(self._file.name, f"record {before + row + 1}")
            before += batch.num_rows
            yield without_nulls(self._columns(batch, read))

    def texts(self, column: str) -> Iterator[Sequence[Document]]:
        """Yield the documents of a column in batches."""
        file, read = self._file, [column]
        places = map(file.place, count(1))
        for batch in self._counted(read):
            if self._values.changes(column):
                texts = [*map(as_text, self._values.of(column, batch.column(0)))]
            else:
                texts = [text or "" for text in batch.column(0).cast("large_string").to_pylist()]
            if batch.num_columns > 1:
                rows = without_nulls(self._columns(batch.drop_columns(read), read))
                yield [*map(file.with_records, texts, places, repeat(read), rows)]
            else:
                yield texts

    def _columns(self, batch: Any, read: Sequence[str]) -> Columns:  # noqa: ANN401
        columns: dict[str, Sequence[object]] = {}
        for name, array in zip(batch.schema.names, batch.columns, strict=True):
            try:
                columns[name] = self._values.of(name, array)
            except (ValueError, OverflowError):  # such as a date after the year 9999
                if name in read or may_name_sides(name):
                    raise
                columns[name] = [None] * len(array)  # nothing is learnt from it, so the file is good without it
        return columns

    def _tell_rows(self, batch: Any) -> None:  # noqa: ANN401
        """Tell the rows of a batch to the file, with all columns in the order of the schema."""
        file = self._file
        for row in self._values.rows(batch.select([*self.kinds])):
            file.rows.append(FileRow(file.place(len(file.rows) + 1), row))

    def _counted(self, read: Sequence[str]) -> Iterator[Any]:
        """Yield batches of the columns `read` and then of the wanted others, whose rows are counted as left out."""
        others = [name for name in self.kinds if name not in read]
        for batch in small_parts(self._file, self._batches([*read, *filter(self._is_wanted, others)])):
            self._file.unread.update(dict.fromkeys(others, batch.num_rows))
            if self._file.rules.rows_apart:
                self._tell_rows(batch)
            yield batch

    def _is_wanted(self, name: str) -> bool:
        """Whether a column that is not read is decoded all the same, since it has no pictures or other bulk."""
        kind, file = self.kinds[name], self._file
        if file.rules.rows_apart:
            return True
        if "binary" not in kind:
            return "list" not in kind or not any(map(is_bulk, self.sample([name])[name]))
        if name.strip().casefold() == file.config.person_column.strip().casefold():
            return True
        values = () if _is_nested(kind) else self.sample([name]).get(name, ())
        return any(values) and not any(map(is_bulk, values))


def first_line(error: Exception) -> str:
    """Return the beginning of an error's message."""
    return (str(error).splitlines() or [type(error).__name__])[0][:200]


def _is_nested(kind: str) -> bool:
    return kind.startswith(("list", "large_list", "fixed_size_list", "struct", "map"))
