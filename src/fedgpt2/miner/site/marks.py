"""Hashes by which two data sets are seen to share a record or a long text. They never leave the account. No I/O."""

import unicodedata
from collections.abc import Iterable, Iterator

import blake3
import numpy as np

from fedgpt2.data.formats.record_values import as_text, is_missing
from fedgpt2.data.sites.own_records import Entry
from fedgpt2.model.chat.messages import Chat

_LEAST_TEXT = 30  # characters; strangers share shorter ones, such as greetings and labels
_PASSAGE = 100  # bytes
_ANCHORS = np.uint64(2**64 // 32)  # one place in 32 begins a passage, chosen by its first eight bytes
_MIXING = np.uint64(0x9E3779B97F4A7C15)


def marks_of(entries: Iterable[Entry]) -> set[int]:
    """Return the marks of some records: of each as it is read, of all its columns, and of its longer texts."""
    return {
        int.from_bytes(blake3.blake3(part).digest(8), "little", signed=True)
        for entry in entries
        for part in _parts(entry)
    }


def folded(text: str) -> str:
    """Return a text without letter case, and with single spaces."""
    return " ".join(unicodedata.normalize("NFC", text).casefold().split())


def _parts(entry: Entry) -> Iterator[bytes]:
    content = entry.record.content
    texts = (
        [each.content for each in content.messages if each.role != "system"] if isinstance(content, Chat) else [content]
    )
    yield _joined(texts)
    for row in entry.rows if len(entry.rows) == 1 else ():  # a single message may be a greeting
        yield _joined(
            sorted(as_text(each) for each in row.values() if not (is_missing(each) or isinstance(each, bytes)))
        )
    for text in texts:
        if len(whole := _joined([text])) >= _LEAST_TEXT:
            yield whole
        if len(whole) > _PASSAGE:
            beginnings = np.ndarray(len(whole) - _PASSAGE, "<u8", whole, strides=1)
            yield from (whole[place : place + _PASSAGE] for place in np.flatnonzero(beginnings * _MIXING < _ANCHORS))


def _joined(texts: Iterable[str]) -> bytes:
    return "\n".join(map(folded, texts)).encode(errors="replace")
