"""The rows that the protected site of a host holds out, as its run keeps them. Blocking.

A protected run never takes further rows, so these are never trained on, however its files are read later. The rows
for training get no second copy: the site reads them from its files, whose records its privacy account knows.
"""

from pathlib import Path

from fedgpt2.config import DataSource
from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.formats.open_file import Document, LongDocument
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.frames import written
from fedgpt2.data.records.kept import Header, Kept, KeptTable, store, with_end
from fedgpt2.data.records.tables import Contents, Findings, Heading
from fedgpt2.data.sites.protected_rows import read_units

HELD_OUT = "held-out"  # the name of the file, beside the place of `kept.RECORDS`


def held_out_rows(config: DataSource) -> list[Document]:
    """Read the rows that a protected site holds out. Raises CorpusError or UsageError."""
    return [row.content for unit in read_units(config).all if unit.is_held_out for row in unit.rows]


def keep_held_out(config: DataSource, folder: Path) -> None:
    """Keep them in a run's `folder`. Also raises DiskFullError or RunDirectoryError."""
    frames: list[bytes] = []
    list(written([held_out_rows(config)], frames.append))
    contents = Contents([Heading(HELD_OUT, "", 0, Split.VALIDATION, Split.VALIDATION)])
    header = Header(contents=contents, tables=[KeptTable(HELD_OUT, 0, sum(map(len, frames)), Findings())])
    store(folder / HELD_OUT, with_end(frames, header))


def kept_held_out(folder: Path) -> list[Document] | None:
    """Return the rows that are kept in a run's `folder`; None if it has none. Raises CorpusError."""
    if (kept := Kept.at(folder / HELD_OUT)) is None:
        return None
    with kept.records(Rules()).open(0) as table:
        return [row for batch in table.batches if not isinstance(batch, LongDocument) for row in batch]
