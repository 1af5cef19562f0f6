"""Find out whether a column of parquet files marks rows as held out, since pages of whole row groups would mix them."""

from collections.abc import Iterator
from functools import partial

import pyarrow
import pyarrow.parquet as pq

from fedgpt2.data.files.listing import ListedFile, Ranges
from fedgpt2.data.formats.arrow_values import ArrowValues
from fedgpt2.data.formats.split_column import HELD_OUT, is_split_key, may_name_sides, side_named
from fedgpt2.data.formats.typed_tables import first_line
from fedgpt2.data.row_groups.decoding import Footer
from fedgpt2.data.row_groups.source import ParquetSource
from fedgpt2.errors import UnreadableTextError


def split_column_of(groups: ParquetSource) -> str:
    """Return a column that marks some of the rows as held out, but not all; "" if there is none.

    Blocking. Raises CorpusError.
    """
    paths = dict.fromkeys(path for footer in groups.probed_footers for path in _paths(footer) if path != groups.column)
    for column in (path for path in paths if may_name_sides(path) or is_split_key(path)):
        kinds = set()
        for number in range(len(groups.shards.entries)):
            kinds |= {side_named(value) in HELD_OUT for value in _values(groups, number, column)}
            if len(kinds) > 1:
                return column
    return ""


def _paths(footer: Footer) -> list[str]:
    return [footer.metadata.schema.column(place).path for place in range(footer.metadata.num_columns)]


def _values(groups: ParquetSource, number: int, column: str) -> Iterator[object]:
    """Yield the different values of each row group of a file. Only those are fetched that its footer does not tell."""
    entry = groups.shards.entries[number]
    footer = groups.footer(number)
    metadata, paths = footer.metadata, _paths(footer)
    if column not in paths:
        yield None
        return
    content = Ranges(ListedFile(*entry, partial(groups.shards.read, entry)))
    try:
        table = pq.ParquetFile(content, metadata=metadata, pre_buffer=False)
        decoder = ArrowValues(table.schema_arrow)
        for group in range(metadata.num_row_groups):
            known = metadata.row_group(group).column(paths.index(column)).statistics
            if known and known.has_min_max and known.min == known.max and known.null_count == 0:
                values = [known.min]
            else:
                values = table.read_row_group(group, [column], use_threads=False).flatten()[0].unique().to_pylist()
            yield from decoder.decoded(column, values) if column in table.schema_arrow.names else values
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise UnreadableTextError(f"{entry.path}: its column {column} is damaged ({first_line(error)})") from error
