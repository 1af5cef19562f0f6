"""Read the rows that 0.9 has kept for the files of a still earlier release's run. Blocking.

Each such file has one in the run's folder, whose name follows from its content and settings. After the first line,
each is a `_Part` as JSON.
"""

import json
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import blake3
import msgspec

from fedgpt2.data.files.listing import ListedFile
from fedgpt2.data.formats.open_file import Document
from fedgpt2.data.preparation.user_files import Files
from fedgpt2.data.records.kept import blocks_of
from fedgpt2.data.records.tables import Findings, Table
from fedgpt2.errors import UnreadableTextError
from fedgpt2.run.migration.readers import MixedRecords

_SETTINGS = ("column", "encoding", "format", "person", "roles", "sheet")


class _Part(msgspec.Struct):
    """Some documents, and the findings after they were read."""

    documents: Sequence[Document]
    layouts: list[str]
    needs_scheme_3: bool
    has_reasoning: bool
    has_free_header: bool


def former_files(folder: Path) -> list[Path]:
    """Return the files of this form in a folder."""
    return sorted(folder.glob("*.jsonl"))


class KeptLines(MixedRecords):
    """The `Records` of files, of which some have kept rows in a folder."""

    def __init__(self, files: Files, folder: Path) -> None:
        settings = [(name, value) for name in _SETTINGS if (value := getattr(files.config, name))]
        self._kept = {file.path: folder / _name_of(file, settings) for file in files.listing.files}
        super().__init__(files)

    def is_former(self, listed: ListedFile) -> bool:
        """See `MixedRecords`."""
        return self._kept[listed.path].is_file()

    @contextmanager
    def open_former(self, listed: ListedFile) -> Iterator[Table]:
        """See `MixedRecords`. Also raises OSError."""
        path = self._kept[listed.path]
        found = [Findings()]

        def batches(lines: Iterator[bytes]) -> Iterator[Sequence[Document]]:
            next(lines, None)
            for line in lines:
                try:
                    part = msgspec.convert(json.loads(line), _Part)
                except ValueError as error:
                    raise UnreadableTextError(f"{path}: is damaged; restore it from a backup") from error
                found[0] = Findings(
                    "rows as an earlier version read them",
                    part.layouts,
                    further_rules=part.needs_scheme_3,
                    has_reasoning=part.has_reasoning,
                    has_free_header=part.has_free_header,
                )
                yield part.documents

        with path.open("rb") as lines:
            yield Table(listed.path, self.rules, batches(lines), lambda: found[0])


def _name_of(file: ListedFile, settings: Sequence[tuple[str, str]]) -> str:
    content = blake3.blake3()
    for block in blocks_of(file):
        content.update(block)
    return f"{blake3.blake3(json.dumps([content.hexdigest(), settings]).encode()).hexdigest(16)}.jsonl"
