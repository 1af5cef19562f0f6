"""Decode the footer of a parquet file, and the text column of one row group from exactly its bytes."""

import io
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import pyarrow
import pyarrow.parquet as pq

from fedgpt2.data.row_groups.thrift import read_struct
from fedgpt2.errors import CorpusError, UnreadableTextError

TAIL_BYTES = 8192  # bytes at the end of a file that are read first; they have the footer's length, and often the footer
_MAGIC, _ENCRYPTED = b"PAR1", b"PARE"
_MOST_FOOTER = 256 << 20  # maximum size of a footer, in bytes
_MOST_TEXT = 512 << 20  # maximum size of the text of a row group, decompressed, in bytes
_BATCH_ROWS = 4  # rows decoded at a time; the size of the text is checked after each batch


@dataclass(frozen=True)
class RowGroup:
    """The text column of a row group."""

    start: int  # offset of its first byte in the file
    stop: int  # offset after its last byte
    rows: int
    text_bytes: int  # size after decompression


@dataclass(frozen=True)
class Footer:
    """The parsed footer of a file."""

    name: str  # path of the file, for error messages
    column: str  # name of the text column
    columns: Sequence[tuple[str, str]]  # name and type of every column
    groups: Sequence[RowGroup]
    writer: str  # program that wrote the file
    metadata: Any  # pyarrow.parquet.FileMetaData


def footer_start(name: str, size: int, tail: bytes) -> int:
    """Return the offset of the footer in a file of `size` bytes that ends with `tail`.

    Raises UnreadableTextError unless this is the end of a parquet file.
    """
    if tail[-4:] == _ENCRYPTED:
        raise UnreadableTextError(f"{name}: an encrypted parquet file")
    length = int.from_bytes(tail[-8:-4], "little")
    if tail[-4:] != _MAGIC or not 0 < length <= min(size - 12, _MOST_FOOTER):
        raise UnreadableTextError(f"{name}: not a parquet file, or damaged at its end")
    return size - 8 - length


def parse_footer(name: str, size: int, column: str, raw: bytes) -> Footer:
    """Parse the footer of a file of `size` bytes. `raw`: the bytes from the start of the footer to the end of the file.

    Raises UnreadableTextError if the footer is damaged, `column` is not a text column, or a row group is too large.
    """
    try:
        metadata = pq.read_metadata(io.BytesIO(_MAGIC + raw))
        columns = [(field.name, str(field.type)) for field in metadata.schema.to_arrow_schema()]
        index = _column_index(name, column, columns, metadata.schema)
        groups = [_row_group(name, size, group, index) for group in read_struct(raw)[_ROW_GROUPS]]
        return Footer(name, column, columns, groups, str(metadata.created_by), metadata)
    except (pyarrow.ArrowException, OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise UnreadableTextError(f"{name}: its footer cannot be read ({_first_line(error)})") from error


def decode_documents(footer: Footer, number: int, raw: bytes) -> list[str]:
    """Return the documents of row group `number` in row order. `raw`: the bytes of its text column; a null becomes "".

    Raises UnreadableTextError if they are damaged or decode to more than 512 MiB. (The footer may state less, because
    it counts a text that many rows share only once.) Raises CorpusError if this machine is out of memory.
    """
    part = _Part(footer.groups[number].start, raw)
    documents: list[str] = []
    size = 0
    try:
        file = pq.ParquetFile(part, metadata=footer.metadata, pre_buffer=False, page_checksum_verification=True)
        for rows in file.iter_batches(_BATCH_ROWS, row_groups=[number], columns=[footer.column], use_threads=False):
            size += rows.nbytes
            _check_size(footer.name, size)
            documents += ("" if value is None else value for value in rows.column(0).to_pylist())
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        kind = CorpusError if isinstance(error, MemoryError) else UnreadableTextError
        raise kind(f"{footer.name}: row group {number} cannot be decoded ({_first_line(error)})") from error
    return documents


def _column_index(name: str, column: str, columns: Sequence[tuple[str, str]], schema: Any) -> int:  # noqa: ANN401
    if dict(columns).get(column) not in ("string", "large_string", "string_view"):
        there = ", ".join(f"{other} ({kind})" for other, kind in columns)
        raise UnreadableTextError(f"{name}: no text column {column}, it has {there[:300]}; --data.column names another")
    return next(i for i in range(len(schema)) if schema.column(i).path == column)


# Numbers of fields in footers, from parquet.thrift
_ROW_GROUPS = 4  # of the file
_COLUMNS, _ROWS = 1, 3  # of a row group
_METADATA = 3  # of a column
_UNCOMPRESSED, _COMPRESSED, _DATA, _DICTIONARY = 6, 7, 9, 11  # of its metadata: sizes in bytes, offsets in the file


def _row_group(name: str, size: int, group: Mapping[int, Any], index: int) -> RowGroup:
    column, rows = group[_COLUMNS][index][_METADATA], group[_ROWS]
    start = min(column[_DATA], column.get(_DICTIONARY) or column[_DATA])
    stop = start + column[_COMPRESSED]
    if not 4 <= start < stop <= size - 12 and rows:
        raise UnreadableTextError(f"{name}: its footer names bytes {start} to {stop}, outside the file")
    _check_size(name, max(column[_UNCOMPRESSED], stop - start))
    return RowGroup(start, stop, rows, column[_UNCOMPRESSED])


def _check_size(name: str, size: int) -> None:
    if size > _MOST_TEXT:
        raise UnreadableTextError(
            f"{name}: a row group has {size >> 20} MiB of text or more, the limit is {_MOST_TEXT >> 20}; "
            "write the file again with smaller row groups (1,000 rows)"
        )


def _first_line(error: Exception) -> str:
    return (str(error).splitlines() or [type(error).__name__])[0][:200]


class _Part(io.BytesIO):
    """The part of a file that begins at offset `start`; pyarrow reads it as if it were the whole file."""

    def __init__(self, start: int, raw: bytes) -> None:
        super().__init__(raw)
        self._start = start

    def tell(self) -> int:
        return super().tell() + self._start

    def seek(self, offset: int, whence: int = io.SEEK_SET) -> int:
        return super().seek(offset - (self._start if whence == io.SEEK_SET else 0), whence) + self._start
