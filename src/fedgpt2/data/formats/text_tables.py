"""Make documents of the rows of a table whose cells are all texts, such as a CSV file or a sheet."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from operator import itemgetter

from fedgpt2.data.formats.columns import SAMPLE_ROWS, choose_column, find_layout
from fedgpt2.data.formats.headers import Row
from fedgpt2.data.formats.open_file import Document, FileRow, Numbered, OpenFile
from fedgpt2.data.formats.records import conversations_of
from fedgpt2.data.formats.split_column import is_split_column, may_hold_sides

_BATCH_CHARACTERS = 1 << 20
_CELL_BYTES = 50  # of a string beside its characters

Rows = Iterator[tuple[int, Row]]  # each with its number in the file, and with a cell for each column


def column_names(header: Mapping[int, str]) -> list[str]:
    """Return a different name for each cell of a header, which are given by their numbers.

    >>> column_names({1: "", 2: " note", 3: "note"})
    ['1', 'note.2', 'note.3']
    """
    names = {number: name.strip() or str(number) for number, name in header.items()}
    counts = Counter(names.values())
    return [name if counts[name] == 1 else f"{name}.{number}" for number, name in names.items()]


def documents_of_rows(file: OpenFile, names: Row, header: Row, rows: Rows) -> Iterator[Sequence[Document]]:
    """Yield the documents of the `rows` below a `header`, which may be empty. Raises UnreadableTextError."""
    sample = _batch(rows, SAMPLE_ROWS)
    columns = {name: [row[place] for _, row in sample] for place, name in enumerate(names)}
    batches = (_without(header, batch) for batch in chain([sample], iter(lambda: _batch(rows, _BATCH_CHARACTERS), [])))
    if layout := find_layout(file, columns, has_only_text=True):
        records = (
            Numbered((dict(zip(names, row, strict=False)) for row in batch), batch.lines)
            for batch in _counted(file, batches, names, layout.columns)
        )
        yield from conversations_of(file, layout, records)
        return
    read = [choose_column(file, columns)]
    column = names.index(read[0])
    for batch in _counted(file, batches, names, read):
        if len(names) > 1:
            yield [
                file.with_records(row[column], file.place(0, line), read, dict(zip(names, row, strict=False)))
                for row, line in zip(batch, batch.lines, strict=True)
            ]
        else:
            yield [row[column] for row in batch]


def _batch(rows: Rows, most: int) -> list[tuple[int, Row]]:
    batch, size = [], 0
    for numbered in islice(rows, most):
        batch.append(numbered)
        row = numbered[1]
        if (size := size + sum(map(len, row)) + len(row) * _CELL_BYTES) > _BATCH_CHARACTERS:
            break
    return batch


def _without(header: Row, batch: list[tuple[int, Row]]) -> Numbered[Row]:
    """Leave out the repetitions of a header, which joined files have."""
    kept = [numbered for numbered in batch if numbered[1] != header]
    return Numbered(map(itemgetter(1), kept), [*map(itemgetter(0), kept)])


def _counted(
    file: OpenFile, batches: Iterable[Numbered[Row]], names: Row, read: Sequence[str]
) -> Iterator[Numbered[Row]]:
    """Yield the batches, and count the cells of the columns that are not `read`.

    Raises UnreadableTextError if one that is read has a cell without a usable value.
    """
    others = {name: place for place, name in enumerate(names) if name not in read}
    needed = {*read, *(name for name in names if name.casefold() == file.config.person_column.casefold())}
    needed.update(
        () if file.config.held_out else filter(may_hold_sides if file.rules.rows_apart else is_split_column, names)
    )
    for batch in batches:
        if refusal := next((fault for name, fault in file.unusable.items() if name in needed), None):
            raise refusal
        file.unread.update({name: sum(1 for row in batch if row[place]) for name, place in others.items()})
        if file.rules.rows_apart:
            for line, row in zip(batch.lines, batch, strict=True):
                file.rows.append(FileRow(file.place(0, line), dict(zip(names, row, strict=False)), has_only_text=True))
        yield batch
