"""Parquet, with row groups of any size; only the columns with the documents are read whole."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any

from fedgpt2.data.formats.columns import (
    SAMPLE_ROWS,
)
from fedgpt2.data.formats.open_file import Document, Format, OpenFile
from fedgpt2.data.formats.typed_tables import first_line, table_documents
from fedgpt2.errors import UnreadableTextError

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
        except (pyarrow.ArrowException, OSError, ValueError, LookupError, OverflowError) as error:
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
