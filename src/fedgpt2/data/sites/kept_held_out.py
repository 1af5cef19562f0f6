"""The rows that the protected site of a host holds out, as its run keeps them. Blocking.

They outlast the sealed set, which is deleted at the end of the run. The records for training get no second copy.
"""

from pathlib import Path

from fedgpt2.data.files.held_out_names import Split
from fedgpt2.data.formats.open_file import Document, LongDocument
from fedgpt2.data.reading_rules import Rules
from fedgpt2.data.records.frames import written
from fedgpt2.data.records.kept import Header, Kept, KeptTable, store, with_end
from fedgpt2.data.records.tables import Contents, Findings, Heading
from fedgpt2.data.sites.sealed_set import SealedSet

HELD_OUT = "held-out"  # the name of the file, beside the place of `kept.RECORDS`


def held_out_rows(sealed: SealedSet) -> list[Document]:
    """Return the records that a protected site holds out."""
    return [record.content for unit in sealed.side(held_out=True) for record in unit.records]


def keep_held_out(sealed: SealedSet, folder: Path) -> None:
    """Keep them in a run's `folder`. Raises DiskFullError or RunDirectoryError."""
    frames: list[bytes] = []
    list(written([held_out_rows(sealed)], frames.append))
    contents = Contents([Heading(HELD_OUT, "", 0, Split.VALIDATION, Split.VALIDATION)])
    header = Header(contents=contents, tables=[KeptTable(HELD_OUT, 0, sum(map(len, frames)), Findings())])
    store(folder / HELD_OUT, with_end(frames, header))


def kept_held_out(folder: Path) -> list[Document] | None:
    """Return the rows that are kept in a run's `folder`; None if it has none. Raises CorpusError."""
    if (kept := Kept.at(folder / HELD_OUT)) is None:
        return None
    with kept.records(Rules()).open(0) as table:
        return [row for batch in table.batches if not isinstance(batch, LongDocument) for row in batch]
