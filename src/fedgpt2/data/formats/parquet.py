"""Parquet, with row groups of any size; only the columns with the documents are read whole."""

import tempfile
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from typing import Any

from fedgpt2.data.formats.base import Document, Format, OpenFile
from fedgpt2.data.formats.cells import Columns
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.typed_tables import first_line, table_documents
from fedgpt2.errors import UnreadableTextError

__all__ = ["FORMAT", "SUFFIXES"]

SUFFIXES = (".parquet", ".parq", ".pq")
_BATCH_ROWS = 256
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
                yield from _documents(file, table)
        except (pyarrow.ArrowException, OSError, ValueError, LookupError) as error:
            raise UnreadableTextError(f"{file.name}: not a parquet file, or damaged ({first_line(error)})") from error


def _documents(file: OpenFile, table: Any) -> Iterator[Sequence[Document]]:  # noqa: ANN401
    def sample(names: Sequence[str]) -> Columns:
        columns: Columns = next(table.iter_batches(SAMPLE_ROWS, columns=names, use_threads=False)).to_pydict()
        return columns

    def batches(names: Sequence[str]) -> Iterator[Any]:
        yield from table.iter_batches(_BATCH_ROWS, columns=names, use_threads=False)

    return table_documents(file, table.schema_arrow, sample, batches)


FORMAT = Format("parquet", _recognises, _read, binary=True)
