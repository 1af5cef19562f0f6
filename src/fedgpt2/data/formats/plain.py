"""Files without records: plain text, GPT-2's tokens, and those that people take for text."""

import codecs
import hashlib
import re
import struct
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import NamedTuple

import numpy as np

from fedgpt2.data.formats.base import (
    LONGEST,
    SEPARATOR,
    Batch,
    Format,
    LongDocument,
    OpenFile,
    too_long,
    without_compression,
)
from fedgpt2.data.page_source import DOCUMENT_BYTES, SourceFile, document_spans
from fedgpt2.errors import UnreadableTextError
from fedgpt2.model.tokenizer.gpt2 import VOCAB_SIZE, load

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
            file.needs_scheme_3 = True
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
    file.needs_scheme_3 = True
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


# --- Name the kinds of files that people take for text, by their first bytes.

_KINDS = {
    rb"%PDF-\d": "a PDF file; extract its text first",
    rb"\{\\rtf\d": "an RTF file; save it as plain text",
    rb"PK\x03\x04": "a zip archive or an Office file; unpack it, or save it as plain text or CSV",
    rb"\xd0\xcf\x11\xe0\xa1\xb1": "an Office file; save it as plain text or CSV",
    rb"(?s:.{257})ustar[ \x00]": "a tar archive; unpack it",
    rb"7z\xbc\xaf\x27\x1c|Rar!\x1a\x07|\x04\x22\x4d\x18": "a 7z, RAR or LZ4 archive; unpack it",
    rb"version https://git-lfs\.": "a pointer of Git LFS; fetch the file with git lfs pull",
    rb"SQLite format 3\x00": "an SQLite database; export its table as CSV",
    rb"\x89HDF\r\n": "an HDF5 file; export its text as JSON Lines",
    rb"\x80[\x04\x05]\x95": "a file of Python objects, which could run code; export its text as JSON Lines",
    rb"\x89PNG\r\n|\xff\xd8\xff[\xdb\xe0-\xef]|GIF8[79]a(?s:.{0,6})\x00": "an image",
    rb"GGUF[\x01-\x09]\x00|(?s:.{4})\x00{4}\{\"": "a model's weights",
    rb"MMIDIDX\x00": "an index of Megatron's tokens",
}


def refuse_other_file(name: str, head: bytes) -> None:
    """Raise UnreadableTextError if the file `name`, which begins with `head`, is of a known kind that has no text."""
    for magic, what in _KINDS.items():
        if re.match(magic, head):
            raise UnreadableTextError(f"{name}: not text, but {what}")


# --- Files of GPT-2's tokens, as nanoGPT and llm.c prepare them. They are decoded, so they suit any tokeniser.

_LLM_C = struct.Struct("<3I1012x")  # magic number, version, tokens
_LLM_C_TYPES = {20240520: "<u2", 20240801: "<u4"}  # by magic number: for GPT-2, and for Llama 3
_NUMPY = re.compile(rb"\x93NUMPY\x01\x00..\{'descr': '(<[ui][248])', 'fortran_order': False[^\n]*\n", re.DOTALL)
_CHECKED = (64, 8192)  # least and most tokens by which the tokeniser is recognised
_SAME = 0.98  # least share of them that their text must give again; ids of another tokeniser give 0.9 at most


class _Array(NamedTuple):
    """Where the tokens of a file are."""

    start: int  # bytes before them
    dtype: str
    tokens: int | None = None  # as a header states them


def _with_header(file: OpenFile) -> _Array | None:
    magic, _, tokens = _LLM_C.unpack(file.head[: _LLM_C.size].ljust(_LLM_C.size))
    if magic in _LLM_C_TYPES:
        return _Array(_LLM_C.size, _LLM_C_TYPES[magic], tokens)
    found = _NUMPY.match(file.head)
    return _Array(found.end(), found[1].decode()) if found else None


def _array(file: OpenFile) -> _Array | None:
    """Return where the file has GPT-2's tokens; None if it has none."""
    stated = _with_header(file)
    possible = [stated] if stated else [_Array(0, "<u4"), _Array(0, "<u2")]
    return next((array for array in possible if _are_gpt2(file.head[array.start :], array.dtype)), None)


def _are_gpt2(raw: bytes, dtype: str) -> bool:
    """Whether these are ids that GPT-2's tokeniser gives for some text. Nothing else in such a file names one."""
    ids = np.frombuffer(raw, dtype, min(len(raw) // np.dtype(dtype).itemsize, _CHECKED[1])).tolist()
    if len(ids) < _CHECKED[0] or min(ids) < 0 or max(ids) >= VOCAB_SIZE:
        return False
    again = load().encode(load().decode(ids), allowed_special="all")
    return (Counter(ids) & Counter(again)).total() >= _SAME * len(ids)


def _recognises(file: OpenFile) -> bool:
    return _with_header(file) is not None or (file.suffix == ".bin" and _array(file) is not None)


def _read_tokens(file: OpenFile) -> Iterator[Batch]:
    if (array := _array(file)) is None:
        raise _other_tokens(file)
    return between_separators(file, _text(file, array), space="")


def _text(file: OpenFile, array: _Array) -> Iterator[str]:
    decoder = codecs.getincrementaldecoder("utf-8")("replace")  # a shard may begin and end within a character
    width, skipped, count, rest = np.dtype(array.dtype).itemsize, array.start, 0, b""
    for block in file.blocks():
        raw, skipped = rest + block[skipped:], 0
        ids = np.frombuffer(raw, array.dtype, len(raw) // width)
        if ids.min(initial=0) < 0 or ids.max(initial=0) >= VOCAB_SIZE:
            raise _other_tokens(file)
        count, rest = count + len(ids), raw[ids.nbytes :]
        yield decoder.decode(load().decode_bytes(ids.tolist()))
    if rest or array.tokens not in (None, count):
        raise UnreadableTextError(f"{file.name}: a file of tokens that is cut or damaged after {count:,} tokens")
    yield decoder.decode(b"", final=True)


def _other_tokens(file: OpenFile) -> UnreadableTextError:
    return UnreadableTextError(f"{file.name}: has numbers, but not GPT-2's tokens; name the text that it was made from")


TOKENS = Format("GPT-2's tokens", _recognises, _read_tokens, binary=True)
