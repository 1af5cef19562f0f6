"""Parquet, with row groups of any size; only the text column is read."""

import tempfile
from collections.abc import Iterator
from contextlib import ExitStack
from typing import Any

from fedgpt2.data.formats.base import Format, OpenFile
from fedgpt2.data.formats.columns import SAMPLE_ROWS, USUAL_NAMES, choose_column
from fedgpt2.errors import UnreadableTextError

__all__ = ["FORMAT", "SUFFIXES"]

SUFFIXES = (".parquet", ".parq", ".pq")
_BATCH_ROWS = 256
_BUFFER_BYTES = 1 << 20  # without a buffer, pyarrow reads the column of a row group at once


def _recognises(file: OpenFile) -> bool:
    return file.suffix in SUFFIXES or file.head.startswith((b"PAR1\x15", b"PAR1\x19"))


def _read(file: OpenFile) -> Iterator[list[str]]:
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
            if not table.metadata.num_rows:
                return
            for batch in table.iter_batches(_BATCH_ROWS, columns=[_column(file, table)], use_threads=False):
                yield [text or "" for text in batch.column(0).cast(pyarrow.large_string()).to_pylist()]
        except (pyarrow.ArrowException, OSError, ValueError) as error:
            why = (str(error).splitlines() or [type(error).__name__])[0][:200]
            raise UnreadableTextError(f"{file.name}: not a parquet file, or damaged ({why})") from error


def _column(file: OpenFile, table: Any) -> str:  # noqa: ANN401
    """Choose the text column; of two with usual names, `content`. Rows are read only if the names do not tell."""
    kinds = {field.name: str(field.type) for field in table.schema_arrow}
    strings = [
        name for name, kind in kinds.items() if "string" in kind and not kind.startswith(("list", "struct", "map"))
    ]
    wanted = [file.config.column] if file.config.column else USUAL_NAMES
    if named := [name for name in wanted if name in strings or kinds.get(name, "").endswith("binary")]:
        return choose_column(file, {named[0]: []})
    sample = next(table.iter_batches(SAMPLE_ROWS, use_threads=False)).to_pydict()
    return choose_column(file, {name if name in strings else f"{name} ({kinds[name]})": sample[name] for name in kinds})


FORMAT = Format("parquet", _recognises, _read)
