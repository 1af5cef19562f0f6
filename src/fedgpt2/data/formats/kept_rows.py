"""Kept rows: the documents of another file, as a stored run has read them.

`data.files.kept_rows` says when they are used. After `_MAGIC`, each line is a `_Part` as JSON.
"""

import json
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

import msgspec

from fedgpt2.data.formats.open_file import Document, Format, OpenFile
from fedgpt2.errors import UnreadableTextError

_MAGIC = b'"rows kept by fedgpt2, form 1"\n'


class _Part(msgspec.Struct):
    """Some documents, and the fields of `OpenFile` after they were read."""

    documents: Sequence[Document]
    columns: list[str]
    layouts: list[str]
    further_rules: bool = msgspec.field(name="needs_scheme_3")  # as stored runs have it
    has_reasoning: bool
    has_free_header: bool


def kept_lines(file: OpenFile, batches: Iterable[Sequence[Document]]) -> Iterator[bytes]:
    """Yield the lines of the kept rows of `file`, from which the `batches` are being read."""
    yield _MAGIC
    for batch in chain(batches, [[]]):
        findings = file.further_rules, file.has_reasoning, file.has_free_header
        documents = [str(each) if isinstance(each, str) else each for each in batch]  # msgspec takes no subclass
        part = _Part(documents, list(file.columns), list(file.layouts), *findings)
        yield json.dumps(msgspec.to_builtins(part)).encode() + b"\n"  # unlike msgspec, it takes lone surrogates


def _read(file: OpenFile) -> Iterator[Sequence[Document]]:
    file.raw.seek(len(_MAGIC))
    for line in file.raw:
        try:
            part = msgspec.convert(json.loads(line), _Part)
        except ValueError as error:
            raise UnreadableTextError(
                f"{file.name}: its kept rows in {file.config.kept_rows} are damaged; restore them from a backup"
            ) from error
        file.columns = dict.fromkeys(part.columns)
        file.layouts = dict.fromkeys(part.layouts)
        file.further_rules = part.further_rules
        file.has_reasoning = part.has_reasoning
        file.has_free_header = part.has_free_header
        yield part.documents


FORMAT = Format("rows as an earlier version read them", lambda file: file.head.startswith(_MAGIC), _read, binary=True)
