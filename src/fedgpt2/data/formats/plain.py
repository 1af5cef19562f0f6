"""Plain text. `<|endoftext|>` separates its documents; without it, it is cut into documents as in scheme 1."""

import codecs
import hashlib
from collections.abc import Iterable, Iterator
from itertools import chain

from fedgpt2.data.formats.base import LONGEST, SEPARATOR, Format, OpenFile, too_long
from fedgpt2.data.formats.compression import without_compression
from fedgpt2.data.pages import SourceFile
from fedgpt2.data.text import document_spans

__all__ = ["FORMAT", "separated"]

_SPACE = " \t\n\v\f\r"
_SEPARATOR = SEPARATOR.encode()


def separated(text: str) -> list[str]:
    """Return the documents between the separators of `text`, without white space at their ends."""
    return [document for part in text.split(SEPARATOR) if (document := part.strip(_SPACE))]


def _read(file: OpenFile) -> Iterator[list[str]]:
    """Yield the documents. A file is running text unless a separator ends a first document of the allowed length."""
    parts, start = file.text(), ""
    for part in parts:
        start += part
        if SEPARATOR in start[-len(part) - len(SEPARATOR) :]:
            return _separated(file, chain([start], parts))
        if len(start) > LONGEST:
            break
    return _running(file, chain([start], parts))


def _separated(file: OpenFile, parts: Iterable[str]) -> Iterator[list[str]]:
    rest = ""
    for part in parts:
        complete, _, rest = (rest + part).rpartition(SEPARATOR)
        if len(rest) > LONGEST:
            raise too_long(file.name, "a document")
        yield separated(complete)
    yield separated(rest)


def _running(file: OpenFile, parts: Iterable[str]) -> Iterator[list[str]]:
    """Cut running text, and set `file.clean_forms`: the UTF-8 files from which scheme 1 reads the same documents."""
    marks = b"", codecs.BOM_UTF8
    hashes, size, rest, as_scheme_1 = [hashlib.sha256(mark) for mark in marks], 0, b"", True
    for part in parts:
        raw = part.encode()
        for each in hashes:
            each.update(raw)
        *ended, rest = (rest + raw).split(_SEPARATOR)
        size, as_scheme_1 = size + len(raw), as_scheme_1 and not ended
        documents = [text[start:end].decode() for text in ended for start, end in document_spans(text)]
        # the last document may go on in the next part, and so may a separator
        *spans, (last, _) = document_spans(rest[: -len(_SEPARATOR)]) or [(0, 0)]
        yield documents + [rest[start:end].decode() for start, end in spans]
        rest = rest[last:]
        if len(rest) > LONGEST:
            raise too_long(file.name, "a run of white space")
    yield [rest[start:end].decode() for start, end in document_spans(rest)]
    if as_scheme_1:
        name = without_compression(file.name)
        forms = zip(marks, hashes, strict=True)
        file.clean_forms = tuple(SourceFile(name, len(mark) + size, each.hexdigest()) for mark, each in forms)


FORMAT = Format("plain text", lambda _: True, _read)
