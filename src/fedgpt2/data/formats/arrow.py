"""Arrow: streams, as `save_to_disk` of the library `datasets` writes them, and files (Feather)."""

import io
from collections.abc import Iterator, Sequence
from itertools import chain
from typing import Any

from fedgpt2.data.formats.arrow_messages import MARKER, checked_messages
from fedgpt2.data.formats.columns import SAMPLE_ROWS
from fedgpt2.data.formats.open_file import Document, Format, OpenFile
from fedgpt2.data.formats.typed_tables import first_line, table_documents
from fedgpt2.errors import UnreadableTextError

_SUFFIXES = (".arrow", ".arrows", ".feather")
_FILE = b"ARROW1\0\0"  # a file has a stream after these bytes, and an index after that
_BATCH_ROWS = 1000


def _recognises(file: OpenFile) -> bool:
    return file.suffix in _SUFFIXES or file.head.startswith(_FILE)


def _read(file: OpenFile) -> Iterator[Sequence[Document]]:
    import pyarrow  # imported here, since that takes 0.5 s

    stream = io.BufferedReader(_Joined(file.blocks()))
    if file.head.startswith(_FILE):
        stream.read(max(len(_FILE), file.head.find(MARKER, 0, 128)))  # some writers pad to 64 bytes
    try:
        reader = pyarrow.ipc.open_stream(io.BufferedReader(_Joined(checked_messages(file.name, stream))))
        batches = _small_batches(reader)
        if (first := next(batches, None)) is None:
            return

        def beginning(names: Sequence[str]) -> list[Any]:
            return [first.slice(0, SAMPLE_ROWS).select([*dict.fromkeys(names)])]

        def selected(names: Sequence[str]) -> Iterator[Any]:
            return (batch.select(names) for batch in chain([first], batches))

        yield from table_documents(file, reader.schema, beginning, selected)
    except MemoryError:  # pyarrow's own is also an ArrowException
        raise
    except (pyarrow.ArrowException, OSError, ValueError, LookupError, OverflowError) as error:
        raise UnreadableTextError(f"{file.name}: not an Arrow file, or damaged ({first_line(error)})") from error


def _small_batches(reader: Any) -> Iterator[Any]:  # noqa: ANN401
    for batch in reader:
        batch.validate(full=True)  # pyarrow trusts a stream's offsets, and would read outside its buffers
        yield from (batch.slice(first, _BATCH_ROWS) for first in range(0, batch.num_rows, _BATCH_ROWS))


class _Joined(io.RawIOBase):
    """Blocks of bytes as a file."""

    def __init__(self, blocks: Iterator[bytes]) -> None:
        self._blocks, self._rest = blocks, memoryview(b"")

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:  # noqa: ANN401
        self._rest = self._rest or memoryview(next(self._blocks, b""))
        size = min(len(buffer), len(self._rest))
        buffer[:size] = self._rest[:size]
        self._rest = self._rest[size:]
        return size


FORMAT = Format("Arrow", _recognises, _read, binary=True)
