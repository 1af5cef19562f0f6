"""Plain text: documents between separators, or running text that is cut into pieces on request."""

import codecs
import hashlib
from collections.abc import Iterable, Iterator
from itertools import chain

from fedgpt2.data.formats.compression import without_compression
from fedgpt2.data.formats.open_file import LONGEST, SEPARATOR, Batch, Format, LongDocument, OpenFile, too_long
from fedgpt2.data.formats.running_text import DOCUMENT_BYTES, document_spans
from fedgpt2.data.page_source import SourceFile

CUT = "pieces of about 2.5 kB each begin with <|endoftext|>; without text: in --data.source, files stay whole"
_ONE_PIECE = DOCUMENT_BYTES * 3 // 2  # bytes that scheme 1 does not cut
_SPACE = " \t\n\v\f\r"
_SEPARATOR = SEPARATOR.encode()


def separated(text: str, space: str = _SPACE) -> list[str]:
    """Return the documents between the separators of `text`, without the characters `space` at their ends."""
    return [document for part in text.split(SEPARATOR) if (document := part.strip(space))]


def between_separators(file: OpenFile, parts: Iterable[str], space: str = _SPACE) -> Iterator[Batch]:
    """Yield the documents of a text that comes in parts, as `separated` gives them."""
    parts, rest = iter(parts), ""
    for part in parts:
        complete, _, rest = (rest + part).rpartition(SEPARATOR)
        yield separated(complete, space)
        if len(rest) > LONGEST:
            file.further_rules = True
            after: list[str] = []
            yield LongDocument(_to_separator(file, rest, parts, space, after))
            rest = "".join(after)
    yield separated(rest, space)


def _to_separator(file: OpenFile, start: str, parts: Iterator[str], space: str, after: list[str]) -> Iterator[str]:
    """Yield the parts of the document that begins with `start`; append what was read past its end to `after`."""
    held, begun = "", False  # `held` may turn out to be its end, or a separator
    for part in chain([start], parts):
        held, found, rest = (held + part).partition(SEPARATOR)
        if found:
            after.append(rest)
            break
        if sure := len(held[: -len(SEPARATOR)].rstrip(space)):
            yield held[:sure] if begun else held[:sure].lstrip(space)
            held, begun = held[sure:], True
        if len(held) > LONGEST:
            raise too_long(file.name, "a run of white space")
    yield held.rstrip(space) if begun else held.strip(space)


def _read(file: OpenFile) -> Iterator[Batch]:
    """Yield the documents. A file is running text unless a separator ends a first document of the allowed length."""
    parts, start = file.text(), ""
    for part in parts:
        start += part
        if SEPARATOR in start[-len(part) - len(SEPARATOR) :]:
            return between_separators(file, chain([start], parts))
        if len(start) > LONGEST:
            break
    if len(start) <= LONGEST and len(start.strip(_SPACE)[: _ONE_PIECE + 1].encode()) <= _ONE_PIECE:
        return _running(file, [start])
    if file.rules.cuts:
        return _counted(file, _running(file, chain([start], parts)))
    file.further_rules = True
    return between_separators(file, chain([start], parts))


def _counted(file: OpenFile, batches: Iterable[list[str]]) -> Iterator[list[str]]:
    for batch in batches:
        file.changes[CUT] += len(batch)
        yield batch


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
