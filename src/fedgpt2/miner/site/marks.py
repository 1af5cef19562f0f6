"""Hashes by which two data sets are seen to share a record or a long text. They never leave the account. No I/O."""

import unicodedata
from collections.abc import Iterable, Iterator

import blake3
import numpy as np

from fedgpt2.data.formats.record_values import as_text, is_missing
from fedgpt2.data.sites.own_records import Entry
from fedgpt2.model.chat.messages import Chat, Message

_LEAST_TEXT = 30  # bytes; strangers share shorter ones, such as greetings and labels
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
    messages = content.messages if isinstance(content, Chat) else [Message("user", content)]
    texts = [each.content for each in messages if each.role != "system"]
    yield _joined(texts)
    if len(entry.rows) == 1:  # a single message among others may be a greeting
        values = [each for each in entry.rows[0].values() if not (is_missing(each) or isinstance(each, bytes))]
        yield _joined(sorted(map(as_text, values)))
        systems = {each.content for each in messages if each.role == "system"}
        texts += (each for each in values if isinstance(each, str) and each not in systems)
    for text in {*texts, *(line for each in texts for line in each.splitlines())}:
        if len(whole := _joined([text])) >= _LEAST_TEXT:
            yield whole
        if len(whole) > _PASSAGE:
            beginnings = np.ndarray(len(whole) - _PASSAGE, "<u8", whole, strides=1)
            yield from (whole[place : place + _PASSAGE] for place in np.flatnonzero(beginnings * _MIXING < _ANCHORS))


def _joined(texts: Iterable[str]) -> bytes:
    return "\n".join(map(folded, texts)).encode(errors="replace")
