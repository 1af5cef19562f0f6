"""A sealed set on disk, in the frames of spec/records.md, and readable only by its owner. Blocking."""

from pathlib import Path
from typing import cast

import blake3

from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.records.frames import batches_of, frame, values_in, written
from fedgpt2.data.sites.sealed_set import Record, SealedSet, Unit
from fedgpt2.errors import RunDirectoryError
from fedgpt2.system.storage.files import disk_errors, make_private, write_durably

HELD_OUT = "held-out"  # the name of the file with those units of a protected host, beside its run's `kept.RECORDS`
_FORMAT = 1
_HASH_BYTES = 32


def write_sealed(file: Path, sealed: SealedSet) -> None:
    """Replace the `file`. Raises DiskFullError or RunDirectoryError."""
    units = [
        (unit.key.hex(), unit.is_held_out, [(each.has_reasoning_column, each.place) for each in unit.records])
        for unit in sealed.units
    ]
    frames = [frame({"format": _FORMAT, "noun": sealed.noun, "units": units})]
    list(written([[each.content for unit in sealed.units for each in unit.records]], frames.append))
    content = b"".join(frames)
    with disk_errors(file):
        make_private(file.parent)
    write_durably(file, content + blake3.blake3(content).digest(), mode=0o600)


def read_sealed(file: Path) -> SealedSet:
    """Return the set in a `file`. Raises RunDirectoryError."""
    with disk_errors(file):
        whole = file.read_bytes()
    content = whole[:-_HASH_BYTES]
    if blake3.blake3(content).digest() != whole[-_HASH_BYTES:]:
        raise RunDirectoryError(f"{file} is damaged; restore it, or this site must leave its run and delete it")
    values = values_in(lambda start, stop: content[start:stop], 0, len(content))
    head = next(values)
    documents = (each for batch in batches_of(values) for each in cast("list[Document]", batch))
    return SealedSet(
        head["noun"],
        [
            Unit(bytes.fromhex(key), [Record(next(documents), *each) for each in records], is_held_out)
            for key, is_held_out, records in head["units"]
        ],
    )
