"""Find the rows of a run's data that it cannot recognise, because they are now read otherwise. Blocking.

A run knows its rows by their texts. If a later reader or other settings spell a question otherwise, it cannot tell on
which side that row was. Nor can it tell such a row from one that was added, so both count as trained.
"""

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import numpy as np

from fedgpt2.config import DataSource
from fedgpt2.data.formats.open_file import Document, LongDocument
from fedgpt2.data.held_out_rows import HELD_OUT_SHARE, Keys, Seen, Sides, draw_of, keys_of, text_key, to_bytes
from fedgpt2.data.manifest import read_manifest
from fedgpt2.data.preparation.spool import parts_of
from fedgpt2.data.preparation.user_files import READER, Files
from fedgpt2.data.records.kept import RECORDS, Kept
from fedgpt2.data.records.matching import is_read_alike
from fedgpt2.data.records.tables import Records, tables_of
from fedgpt2.errors import CorpusError, UnreadableTextError
from fedgpt2.model.chat.messages import Chat
from fedgpt2.run.migration.rows import data_as_read, earlier_manifest, earlier_source
from fedgpt2.run.recipe_file import KEPT_ROWS


def has_other_reading(run: Path) -> bool:
    """Whether the run in a folder keeps records that today's readers may not give for its files."""
    try:
        kept = Kept.at(run / KEPT_ROWS / RECORDS)
    except CorpusError:  # they are damaged, which is no reason to withhold its weights
        return True
    return kept is not None and kept.header.reader != READER


def respelt_rows(data: DataSource, run: Path, sides: Sides) -> Seen:
    """Return those rows of `data`, the files of the run in a folder, which has these `sides`. Raises CorpusError."""
    manifest = read_manifest(run)
    if manifest is None or data.source in ("sample", "refinedweb"):
        return Seen()
    as_read = data_as_read(replace(data, kept_rows=""), run)
    kept = Kept.at(Path(as_read.kept_rows, RECORDS)) if as_read.kept_rows else None
    if kept and kept.header.reader == READER and is_read_alike(kept.header, data):
        return Seen()
    if not kept and (earlier_manifest(run) is None or earlier_source(as_read, run)):
        return Seen()

    files = Files.of(data, lambda _share: None)
    files = files.by(replace(files.rules, template=manifest.template))
    if files.too_large or (kept and files.kept and files.kept.header.key == kept.header.key):
        return Seen()
    if kept and kept.header.kind == "records":
        known = {keys.question for keys, _ in _rows(kept.records(files.rules))}
    else:
        known = {*np.frombuffer(sides.trained.keys, "<u8").tolist()}.union(*sides.held_out.values())
    try:
        today = dict(_rows(files.records()))
    except UnreadableTextError:  # whoever reads them next says why
        return Seen()
    if known <= set().union(*today):
        return Seen()
    respelt = {keys.question for keys, is_record in today.items() if is_record} - known
    return Seen(to_bytes(np.fromiter(respelt, np.uint64)), min([HELD_OUT_SHARE, *map(draw_of, respelt)]))


def _rows(records: Records) -> Iterator[tuple[Keys, bool]]:
    """Yield the keys of each row, and whether it is from a table; every reader spells plain text alike."""
    for opened in tables_of(records):
        with opened as table:
            keys: list[Keys] = []
            for batch in table.batches:
                if isinstance(batch, LongDocument):
                    break
                keys += (each for document in batch for each in _keys(document))
            found = table.findings()
            yield from ((each, bool(found.layouts or found.columns)) for each in keys)


def _keys(document: Document) -> list[Keys]:
    if isinstance(document, Chat):
        return [keys_of(document)]
    return [Keys(key, key) for key in (text_key(part.encode(errors="replace")) for part in parts_of(document))]
