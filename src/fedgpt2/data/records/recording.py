"""Write records into a file of the kept form while they are read."""

import os
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import IO

from msgspec import structs

from fedgpt2.data.files.listing import ListedFile
from fedgpt2.data.formats.open_file import LongDocument
from fedgpt2.data.records.frames import written
from fedgpt2.data.records.kept import Body, Header, Kept, KeptTable
from fedgpt2.data.records.tables import OnRead, Records, Table, tables_of
from fedgpt2.errors import CorpusError


class Recording:
    """`Records` that are written to `file` as they pass. Each table must be read once, whole and in its order.

    Methods also raise OSError.
    """

    def __init__(self, records: Records, file: IO[bytes], header: Header) -> None:
        self.contents = records.contents
        self._records = records
        self._file = file
        self._header = header
        self._body = Body()
        self._tables: list[KeptTable] = []

    @contextmanager
    def open(self, number: int, on_read: OnRead = lambda _: None) -> Iterator[Table]:
        """See `Records`."""
        start = self._body.size
        with self._records.open(number, on_read) as table:
            yield replace(table, batches=written(table.batches, lambda part: self._file.write(self._body.add(part))))
            self._tables.append(KeptTable(table.name, start, self._body.size, table.findings()))

    def finish(self) -> None:
        """Complete the file."""
        self._file.write(self._body.end(structs.replace(self._header, contents=self.contents, tables=self._tables)))
        self._file.flush()


def record(records: Records, file: IO[bytes], header: Header) -> None:
    """Write all `records` to a file. Raises CorpusError or OSError."""
    recording = Recording(records, file, header)
    for opened in tables_of(recording):
        with opened as table:
            for batch in table.batches:
                if isinstance(batch, LongDocument):
                    deque(batch.parts, maxlen=0)
    recording.finish()


def intact_in(file: IO[bytes]) -> Kept | None:
    """Return the records in a file of the cache, which must stay open; None if it is damaged. Raises OSError."""
    descriptor = file.fileno()
    size = os.fstat(descriptor).st_size
    try:
        kept = Kept.of(ListedFile("", size, "", lambda start, stop: os.pread(descriptor, stop - start, start)))
    except CorpusError:  # as after a power cut
        return None
    return kept if kept.is_intact else None
